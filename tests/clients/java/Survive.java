import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * Produces or consumes with the default settings until killed, for tests/faults/client-versions.
 *
 * <p>Usage: Survive produce|consume BOOTSTRAP TOPIC
 *
 * <p>Prints `acked`, `failed` or `read`, the partition and the value for each record.
 */
final class Survive {
  private static final int PARTITIONS = 6;
  private static final long ROUND_MS = 250;
  private static final long ERROR_PAUSE_MS = 1000;
  private static final Duration POLL_TIMEOUT = Duration.ofSeconds(1);

  public static void main(String[] args) throws InterruptedException {
    switch (args[0]) {
      case "produce" -> produce(args[1], args[2]);
      case "consume" -> consume(args[1], args[2]);
      default -> throw new IllegalArgumentException("usage: produce|consume BOOTSTRAP TOPIC");
    }
  }

  private static void produce(String bootstrap, String topic) throws InterruptedException {
    Map<String, Object> config = Map.of("bootstrap.servers", bootstrap);
    var strings = new StringSerializer();
    var producer = new KafkaProducer<>(config, strings, strings);
    for (long round = 0; ; round++) {
      for (int partition = 0; partition < PARTITIONS; partition++) {
        var record = new ProducerRecord<String, String>(topic, partition, null, Long.toString(round));
        try {
          producer.send(record, (metadata, error) -> reportDelivery(record, error));
        } catch (KafkaException error) {
          reportDelivery(record, error);
        }
      }
      Thread.sleep(ROUND_MS);
    }
  }

  private static void consume(String bootstrap, String topic) throws InterruptedException {
    Map<String, Object> config =
        Map.of("bootstrap.servers", bootstrap, "group.id", topic, "auto.offset.reset", "earliest");
    var strings = new StringDeserializer();
    var consumer = new KafkaConsumer<>(config, strings, strings);
    consumer.subscribe(List.of(topic));
    while (true) {
      try {
        for (var record : consumer.poll(POLL_TIMEOUT)) {
          report("read", record.partition(), record.value());
        }
      } catch (KafkaException error) {
        System.err.println(error);
        Thread.sleep(ERROR_PAUSE_MS);
      }
    }
  }

  private static void reportDelivery(ProducerRecord<String, String> record, Exception error) {
    if (error != null) {
      System.err.println(error);
    }
    report(error == null ? "acked" : "failed", record.partition(), record.value());
  }

  private static void report(String event, int partition, String value) {
    System.out.println(event + " " + partition + " " + value);
  }
}
