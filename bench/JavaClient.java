// The Java clients of `bench/compare --replicated`, all with their default settings. One JVM serves
// the whole run, so that it stays warm. It reads lines of the form BOOTSTRAP COMMAND [ARGUMENT ...]
// and responds to each with a line: a JSON object, or an error.

import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import java.util.concurrent.atomic.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.errors.RetriableException;
import org.apache.kafka.common.serialization.ByteArraySerializer;

public class JavaClient {
    static final long SECOND = 1_000_000_000, RAMP_UP = SECOND / 2;
    static final byte[] KIB = new byte[1024];
    static String bootstrap;

    public static void main(String[] arguments) {
        new Random(0).nextBytes(KIB);
        for (var lines = new Scanner(System.in); lines.hasNextLine(); ) {
            String[] words = lines.nextLine().split(" ");
            bootstrap = words[0];
            try {
                System.out.println(switch (words[1]) {
                    case "create" -> create(words[2], Integer.parseInt(words[3]));
                    case "assign" -> assign(words[2], Integer.parseInt(words[3]), Integer.parseInt(words[4]), words[5]);
                    case "expire" -> expire(words[2], Long.parseLong(words[3]));
                    case "await" -> awaitHealthy();
                    case "leader" -> leader(words[2]);
                    case "flush" -> setFlushInterval(words[2], words[3]);
                    case "produce" -> produce(words[2], Long.parseLong(words[3]) * SECOND);
                    case "transact" -> transact(words[2], Long.parseLong(words[3]) * SECOND, Integer.parseInt(words[4]));
                    case "kill" -> kill(words[2], Integer.parseInt(words[3]), Long.parseLong(words[4]));
                    default -> "unknown command";
                });
            } catch (Exception error) {
                System.out.println(error.toString().replace('\n', ' '));
            }
        }
    }

    static Admin admin() {
        return Admin.create(Map.of("bootstrap.servers", bootstrap));
    }

    static Producer<byte[], byte[]> producer(String transactionalId) {
        var config = new HashMap<String, Object>(Map.of("bootstrap.servers", bootstrap));
        if (transactionalId != null) config.put("transactional.id", transactionalId);
        return new KafkaProducer<>(config, new ByteArraySerializer(), new ByteArraySerializer());
    }

    static String create(String topic, int partitions) throws Exception {
        try (var admin = admin()) {
            admin.createTopics(List.of(new NewTopic(topic, partitions, (short) 3))).all().get();
        }
        return "{}";
    }

    /** Creates a topic whose partitions all prefer the broker with this port as their leader. */
    static String assign(String topic, int partitions, int port, String retentionBytes) throws Exception {
        try (var admin = admin()) {
            var replicas = admin.describeCluster().nodes().get().stream()
                .sorted(Comparator.comparing(node -> node.port() != port)).map(node -> node.id()).toList();
            var assignments = new HashMap<Integer, List<Integer>>();
            for (int partition = 0; partition < partitions; partition++) assignments.put(partition, replicas);
            var configs = Map.of("retention.bytes", retentionBytes);
            admin.createTopics(List.of(new NewTopic(topic, assignments).configs(configs))).all().get();
        }
        return "{}";
    }

    /** Deletes all but the newest records of each of a topic's partitions. */
    static String expire(String topic, long keptRecords) throws Exception {
        try (var admin = admin()) {
            var latest = new HashMap<TopicPartition, OffsetSpec>();
            for (var partition : admin.describeTopics(List.of(topic)).allTopicNames().get().get(topic).partitions()) {
                latest.put(new TopicPartition(topic, partition.partition()), OffsetSpec.latest());
            }
            var deletions = new HashMap<TopicPartition, RecordsToDelete>();
            admin.listOffsets(latest).all().get().forEach((partition, end) ->
                deletions.put(partition, RecordsToDelete.beforeOffset(Math.max(0, end.offset() - keptRecords))));
            admin.deleteRecords(deletions).all().get();
        }
        return "{}";
    }

    static void await(Callable<Boolean> condition) throws Exception {
        for (long deadline = System.nanoTime() + 90 * SECOND; System.nanoTime() < deadline; Thread.sleep(100)) {
            try {
                if (condition.call()) return;
            } catch (ExecutionException error) {
                if (!(error.getCause() instanceof RetriableException)) throw error;
            }
        }
        throw new TimeoutException("the cluster is not ready");
    }

    /** Waits until three brokers are up and all replicas are in sync. */
    static String awaitHealthy() throws Exception {
        try (var admin = admin()) {
            await(() -> {
                var names = admin.listTopics(new ListTopicsOptions().listInternal(true)).names().get();
                return admin.describeCluster().nodes().get().size() == 3
                    && admin.describeTopics(names).allTopicNames().get().values().stream()
                        .flatMap(topic -> topic.partitions().stream())
                        .allMatch(it -> it.leader() != null && it.isr().size() == it.replicas().size());
            });
        }
        return "{}";
    }

    static String leader(String topic) throws Exception {
        try (var admin = admin()) {
            var partitions = admin.describeTopics(List.of(topic)).allTopicNames().get().get(topic).partitions();
            return "{\"port\": " + partitions.get(0).leader().port() + "}";
        }
    }

    /** Sets log.flush.interval.messages for all topics, and waits until one of them reports it. */
    static String setFlushInterval(String topic, String messages) throws Exception {
        try (var admin = admin()) {
            var set = new AlterConfigOp(new ConfigEntry("log.flush.interval.messages", messages), AlterConfigOp.OpType.SET);
            admin.incrementalAlterConfigs(Map.of(new ConfigResource(ConfigResource.Type.BROKER, ""), List.of(set))).all().get();
            var resource = new ConfigResource(ConfigResource.Type.TOPIC, topic);
            await(() -> admin.describeConfigs(List.of(resource)).all().get().get(resource).get("flush.messages").value().equals(messages));
        }
        return "{}";
    }

    /** Counts the acknowledgments in a time window, because filling and draining the buffer take seconds. */
    static String produce(String topic, long duration) throws Exception {
        LongAdder all = new LongAdder(), inWindow = new LongAdder();
        var failure = new AtomicReference<Exception>();
        var producer = producer(null);
        try {
            producer.send(new ProducerRecord<>(topic, KIB)).get();
            long start = System.nanoTime() + RAMP_UP, end = start + duration;
            Callback count = (metadata, error) -> {
                long now = System.nanoTime();
                if (error == null) all.increment();
                if (error == null && now >= start && now < end) inWindow.increment();
                if (error != null && now < end) failure.set(error);
            };
            while (System.nanoTime() < end) producer.send(new ProducerRecord<>(topic, KIB), count);
        } finally {
            producer.close(Duration.ZERO);
        }
        if (failure.get() != null) throw failure.get();
        return "{\"records\": " + all + ", \"records_per_s\": " + inWindow.doubleValue() * SECOND / duration + "}";
    }

    /** Each producer commits consecutive transactions of ten 100-byte records. The first is not timed. */
    static String transact(String topic, long duration, int producers) throws Exception {
        Callable<Double> run = () -> {
            try (var producer = producer(UUID.randomUUID().toString())) {
                producer.initTransactions();
                commitTransaction(producer, topic);
                long start = System.nanoTime(), count = 0;
                for (; System.nanoTime() - start < duration; count++) commitTransaction(producer, topic);
                return (double) count * SECOND / (System.nanoTime() - start);
            }
        };
        var pool = Executors.newFixedThreadPool(producers);
        var rates = pool.invokeAll(Collections.nCopies(producers, run));
        pool.shutdown();
        double total = 0;
        for (var rate : rates) total += rate.get();
        return "{\"transactions_per_s\": " + total + "}";
    }

    static void commitTransaction(Producer<byte[], byte[]> producer, String topic) {
        producer.beginTransaction();
        for (int i = 0; i < 10; i++) producer.send(new ProducerRecord<>(topic, new byte[100]));
        producer.commitTransaction();
    }

    /** Sends 200 records per second to all partitions in turn, for 1 s before and 3 s after killing a broker. */
    static String kill(String topic, int partitions, long pid) throws Exception {
        var longest = new LongAccumulator(Math::max, 0);
        var sends = new ArrayList<Future<RecordMetadata>>();
        try (var producer = producer(null)) {
            producer.send(new ProducerRecord<>(topic, KIB)).get();
            for (int i = 0; i < 800; i++, Thread.sleep(5)) {
                if (i == 200) ProcessHandle.of(pid).orElseThrow().destroyForcibly();
                long sent = System.nanoTime();
                var record = new ProducerRecord<byte[], byte[]>(topic, i % partitions, null, KIB);
                sends.add(producer.send(record, (metadata, error) -> longest.accumulate(System.nanoTime() - sent)));
            }
            for (var send : sends) send.get();
        }
        return "{\"seconds\": " + longest.doubleValue() / SECOND + "}";
    }
}
