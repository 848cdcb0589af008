import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.time.Duration;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.concurrent.ExecutionException;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.errors.RecordTooLargeException;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/** The driver of tests/clients/large-messages, which describes its arguments and its input. */
final class Large {
  /** Above every message, so that only the broker can reject a message. */
  private static final int CLIENT_LIMIT_BYTES = 200 << 20;

  private record Case(
      String limit, String producerCodec, String topicCodec, byte[] value, String outcome) {
    static Case parse(String line) {
      String[] fields = line.split(" ");
      byte[] random = new byte[Integer.parseInt(fields[4])];
      new Random(1).nextBytes(random);
      byte[] value = Arrays.copyOf(random, Integer.parseInt(fields[3]));
      return new Case(fields[0], fields[1], fields[2], value, fields[5]);
    }
  }

  public static void main(String[] args) throws Exception {
    String bootstrap = args[0];
    var input = new BufferedReader(new InputStreamReader(System.in));
    try (Admin admin = Admin.create(Map.of("bootstrap.servers", bootstrap))) {
      int number = 0;
      for (String line; (line = input.readLine()) != null; number++) {
        System.out.println("  " + line);
        Case test = Case.parse(line);
        String topic = args[1] + "-" + number;
        var config = Map.of("max.message.bytes", test.limit, "compression.type", test.topicCodec);
        admin.createTopics(List.of(new NewTopic(topic, 1, (short) 1).configs(config))).all().get();
        Records.expect("outcome", produce(bootstrap, topic, test), test.outcome);
        expectValues(bootstrap, topic, test.outcome.equals("accepted") ? List.of(test.value) : List.of());
        admin.deleteTopics(List.of(topic)).all().get();
      }
    }
  }

  /** Returns "accepted", or "rejected" if the message is too large. Throws any other error. */
  private static String produce(String bootstrap, String topic, Case test) throws Exception {
    Map<String, Object> config =
        Map.of(
            "bootstrap.servers", bootstrap,
            "compression.type", test.producerCodec,
            "max.request.size", CLIENT_LIMIT_BYTES,
            "buffer.memory", CLIENT_LIMIT_BYTES);
    var bytes = new ByteArraySerializer();
    try (var producer = new KafkaProducer<>(config, bytes, bytes)) {
      producer.send(new ProducerRecord<>(topic, test.value)).get();
      return "accepted";
    } catch (ExecutionException error) {
      if (error.getCause() instanceof RecordTooLargeException) {
        return "rejected";
      }
      throw error;
    }
  }

  private static void expectValues(String bootstrap, String topic, List<byte[]> values) {
    Map<String, Object> config = Map.of("bootstrap.servers", bootstrap);
    var bytes = new ByteArrayDeserializer();
    var partition = new TopicPartition(topic, 0);
    try (var consumer = new KafkaConsumer<>(config, bytes, bytes)) {
      long end = consumer.endOffsets(List.of(partition)).get(partition);
      Records.expect("latest offset", end, (long) values.size());
      consumer.assign(List.of(partition));
      consumer.seek(partition, 0);
      while (consumer.position(partition) < end) {
        for (var record : consumer.poll(Duration.ofSeconds(1))) {
          byte[] sent = values.get((int) record.offset());
          Records.expect("the value is intact", Arrays.equals(record.value(), sent), true);
        }
      }
    }
  }
}
