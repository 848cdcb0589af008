// Produces or consumes at full speed for tests/clients/quotas, and prints the number of records
// that were acknowledged or received after the warm-up.
// Arguments: BOOTSTRAP TOPIC produce|consume CLIENT_ID WARM_UP_SECONDS SECONDS

import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.atomic.AtomicLong;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

public class Rate {
    static final AtomicLong records = new AtomicLong();

    public static void main(String[] arguments) throws Exception {
        System.setProperty("org.slf4j.simpleLogger.defaultLogLevel", "error"); // Each throttle is a warning.
        Map<String, Object> config = new HashMap<>(Map.of("bootstrap.servers", arguments[0], "client.id", arguments[3]));
        String topic = arguments[1];
        new Thread(arguments[2].equals("produce") ? () -> produce(config, topic) : () -> consume(config, topic)).start();
        while (records.get() == 0) Thread.sleep(1);
        Thread.sleep(1000 * Long.parseLong(arguments[4]));
        records.set(0);
        Thread.sleep(1000 * Long.parseLong(arguments[5]));
        System.out.println(records.get());
        System.exit(0);
    }

    static void produce(Map<String, Object> config, String topic) {
        config.put("batch.size", 262144); // With 16 KiB, the latency of object storage would be the limit.
        var producer = new KafkaProducer<>(config, new ByteArraySerializer(), new ByteArraySerializer());
        while (true) {
            producer.send(new ProducerRecord<>(topic, new byte[1000]), (metadata, error) -> {
                if (error != null) {
                    error.printStackTrace();
                    Runtime.getRuntime().halt(1);
                }
                records.incrementAndGet();
            });
        }
    }

    static void consume(Map<String, Object> config, String topic) {
        var consumer = new KafkaConsumer<>(config, new ByteArrayDeserializer(), new ByteArrayDeserializer());
        var partitions = List.of(new TopicPartition(topic, 0));
        consumer.assign(partitions);
        consumer.seekToBeginning(partitions);
        while (true) records.addAndGet(consumer.poll(Duration.ofSeconds(1)).count());
    }
}
