import java.io.PrintWriter;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.ConsumerRebalanceListener;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.errors.WakeupException;
import org.apache.kafka.common.serialization.StringDeserializer;

/**
 * Consumes in a group until SIGTERM. Writes PARTITION OFFSET to FILE for each record before the
 * next poll can commit it. Arguments: BOOTSTRAP TOPIC GROUP PROTOCOL FILE [SESSION_MS].
 */
final class Consume {
  public static void main(String[] args) throws Exception {
    Map<String, Object> config = new HashMap<>();
    config.put("bootstrap.servers", args[0]);
    config.put("group.id", args[2]);
    config.put("group.protocol", args[3]);
    config.put("auto.offset.reset", "earliest");
    if (args.length > 5) {
      config.put("session.timeout.ms", args[5]);
    }
    var strings = new StringDeserializer();
    var main = Thread.currentThread();
    try (var file = new PrintWriter(Files.newOutputStream(Path.of(args[4])), true);
        var consumer = new KafkaConsumer<>(config, strings, strings)) {
      Runtime.getRuntime().addShutdownHook(new Thread(() -> stop(consumer, main)));
      consumer.subscribe(List.of(args[1]), new Listener());
      while (true) {
        for (var r : consumer.poll(Duration.ofSeconds(1))) {
          file.println(r.partition() + " " + r.offset());
        }
      }
    } catch (WakeupException e) {
      // The consumer has committed and left.
    }
  }

  private static void stop(KafkaConsumer<?, ?> consumer, Thread main) {
    consumer.wakeup();
    try {
      main.join();
    } catch (InterruptedException e) {
      throw new AssertionError(e);
    }
  }

  private static final class Listener implements ConsumerRebalanceListener {
    @Override
    public void onPartitionsAssigned(Collection<TopicPartition> partitions) {
      System.out.println("assigned " + partitions);
    }

    @Override
    public void onPartitionsRevoked(Collection<TopicPartition> partitions) {}
  }
}
