import java.time.Duration;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;

/** Prints partition 0 of a topic from each OFFSET onward. Arguments: BOOTSTRAP TOPIC OFFSET ... */
final class Read {
  public static void main(String[] args) {
    var strings = new StringDeserializer();
    var partition = new TopicPartition(args[1], 0);
    Map<String, Object> config = Map.of("bootstrap.servers", args[0]);
    try (var consumer = new KafkaConsumer<>(config, strings, strings)) {
      consumer.assign(List.of(partition));
      long end = consumer.endOffsets(List.of(partition)).get(partition);
      for (String offset : Arrays.copyOfRange(args, 2, args.length)) {
        consumer.seek(partition, Long.parseLong(offset));
        while (consumer.position(partition) < end) {
          consumer.poll(Duration.ofSeconds(1)).forEach(Read::show);
        }
      }
    }
  }

  private static void show(ConsumerRecord<String, String> r) {
    var line = new StringBuilder().append(r.offset()).append('|').append(r.timestamp());
    line.append('|').append(r.key() == null ? "NULL" : r.key());
    line.append('|').append(r.value() == null ? "NULL" : r.value());
    r.headers().forEach(h -> line.append('|' + h.key() + '=' + new String(h.value())));
    System.out.println(line);
  }
}
