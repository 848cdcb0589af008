import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * Sends a record to each partition every 20 ms, and consumes them in six groups that commit after
 * every poll. Prints MILLISECONDS CLIENT SERIES for each acknowledgement, and for each partition
 * that a commit advances. Runs until it is killed. Arguments: BOOTSTRAP TOPIC.
 */
final class Gaps {
  private static final int GROUPS = 6; // Several, so that most brokers coordinate one.

  public static void main(String[] args) throws Exception {
    Thread.setDefaultUncaughtExceptionHandler((thread, error) -> fail(error));
    var strings = new StringSerializer();
    Map<String, Object> config = Map.of("bootstrap.servers", args[0]);
    var producer = new KafkaProducer<>(config, strings, strings);
    int partitions = producer.partitionsFor(args[1]).size();
    for (int n = 0; n < GROUPS; n++) {
      String group = "group" + n;
      new Thread(() -> consume(args[0], args[1], group)).start();
    }
    while (true) {
      for (int partition = 0; partition < partitions; partition++) {
        producer.send(
            new ProducerRecord<>(args[1], partition, null, "record"),
            (metadata, error) -> {
              if (error != null) {
                fail(error);
              }
              report("java " + metadata.partition());
            });
      }
      Thread.sleep(20);
    }
  }

  private static void consume(String bootstrap, String topic, String group) {
    var strings = new StringDeserializer();
    Map<String, Object> config =
        Map.of("bootstrap.servers", bootstrap, "group.id", group, "enable.auto.commit", false);
    var consumer = new KafkaConsumer<>(config, strings, strings);
    consumer.subscribe(List.of(topic));
    while (true) {
      var records = consumer.poll(Duration.ofSeconds(1));
      consumer.commitSync();
      records.partitions().forEach(p -> report("group " + group + "/" + p.partition()));
    }
  }

  private static void report(String series) {
    System.out.println(System.currentTimeMillis() + " " + series);
  }

  private static void fail(Throwable error) {
    error.printStackTrace();
    Runtime.getRuntime().halt(1);
  }
}
