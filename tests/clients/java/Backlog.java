import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Future;
import java.util.stream.IntStream;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** The driver of tests/clients/backlog, which describes its arguments. */
final class Backlog {
  public static void main(String[] args) throws Exception {
    if (args[3].equals("produce")) {
      produce(args[0], args[1]);
    } else {
      consume(args[0], args[1], Integer.parseInt(args[2]), Integer.parseInt(args[4]), args[5]);
    }
  }

  private static void produce(String bootstrap, String topic) throws Exception {
    Map<String, Object> config = Map.of("bootstrap.servers", bootstrap);
    var strings = new StringSerializer();
    var input = new BufferedReader(new InputStreamReader(System.in));
    List<Future<?>> futures = new ArrayList<>();
    try (var producer = new KafkaProducer<>(config, strings, strings)) {
      for (String line; (line = input.readLine()) != null; ) {
        String[] fields = line.split(" ");
        futures.add(producer.send(new ProducerRecord<>(topic, fields[0], fields[1])));
      }
      for (var future : futures) {
        future.get();
      }
    }
  }

  private static void consume(
      String bootstrap, String topic, int partitions, int count, String fetchBytes) {
    Map<String, Object> config =
        Map.of(
            "bootstrap.servers", bootstrap,
            "fetch.max.bytes", fetchBytes,
            "max.partition.fetch.bytes", fetchBytes);
    var strings = new StringDeserializer();
    try (var consumer = new KafkaConsumer<>(config, strings, strings)) {
      consumer.assign(IntStream.range(0, partitions).mapToObj(p -> new TopicPartition(topic, p)).toList());
      consumer.seekToBeginning(consumer.assignment());
      for (int read = 0; read < count; ) {
        for (var record : consumer.poll(Duration.ofSeconds(1))) {
          System.out.println(record.partition() + " " + record.key() + " " + record.value());
          read++;
        }
      }
    }
  }
}
