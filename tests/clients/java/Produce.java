import java.io.PrintWriter;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Map;
import java.util.concurrent.atomic.AtomicInteger;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * Produces numbered records until ACKS.end exists, and logs each acknowledgement to ACKS.
 * Arguments: BOOTSTRAP TOPIC ACKS.
 */
final class Produce {
  public static void main(String[] args) throws Exception {
    Map<String, Object> config = Map.of("bootstrap.servers", args[0]);
    try (Admin admin = Admin.create(config)) {
      admin.createTopics(List.of(new NewTopic(args[1], Records.PARTITIONS, (short) 1))).all().get();
    }
    var strings = new StringSerializer();
    var acknowledged = new AtomicInteger();
    int sent = 0;
    try (var file = new PrintWriter(Files.newOutputStream(Path.of(args[2])), true);
        var producer = new KafkaProducer<>(config, strings, strings)) { // Idempotent by default.
      while (!Files.exists(Path.of(args[2] + ".end"))) {
        int n = sent++;
        producer.send(
            new ProducerRecord<>(args[1], n % Records.PARTITIONS, null, "%-100d".formatted(n)),
            (metadata, error) -> {
              if (error != null) {
                error.printStackTrace();
                return;
              }
              acknowledged.incrementAndGet();
              file.println(n + " " + metadata.partition() + " " + metadata.offset());
            });
        if (sent % 10 == 0) {
          Thread.sleep(5);
        }
      }
    }
    Records.expect("acknowledged", acknowledged.get(), sent);
  }
}
