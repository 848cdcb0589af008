import java.io.IOException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import java.util.concurrent.Future;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.clients.producer.RecordMetadata;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.header.Header;
import org.apache.kafka.common.header.internals.RecordHeader;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** Tests Apache Kafka's Java client. Arguments: BOOTSTRAP TOPIC COUNT. */
final class Check {
  public static void main(String[] args) throws Exception {
    System.out.println(version());
    Map<String, Object> config = Auth.config(args[0]);
    String topic = args[1];
    List<String> codecs = List.of("none", "gzip", "snappy", "lz4", "zstd");
    Records records = new Records(Integer.parseInt(args[2]), codecs);

    try (Admin admin = Admin.create(config)) {
      admin.createTopics(List.of(new NewTopic(topic, Records.PARTITIONS, (short) 1))).all().get();
      Records.eventually("the topic is listed", () -> listed(admin, topic));
      var described = admin.describeTopics(List.of(topic)).allTopicNames().get().get(topic);
      Records.expect("partitions", described.partitions().size(), Records.PARTITIONS);
      for (int i = 0; i < codecs.size(); i++) {
        produce(args[0], topic, codecs.get(i), records, i * records.share);
      }
      consume(config, topic, records);
      for (String protocol : List.of("classic", "consumer")) {
        consumeInGroup(args[0], protocol, admin, topic, records);
      }
      admin.deleteTopics(List.of(topic)).all().get();
      Records.eventually("the topic is deleted", () -> !listed(admin, topic));
    }
  }

  private static String version() throws IOException {
    var properties = new Properties();
    properties.load(Admin.class.getResourceAsStream("/kafka/kafka-version.properties"));
    return properties.getProperty("version");
  }

  private static boolean listed(Admin admin, String topic) {
    try {
      return admin.listTopics().names().get().contains(topic);
    } catch (Exception e) {
      throw new AssertionError(e);
    }
  }

  private static void produce(
      String bootstrap, String topic, String codec, Records records, int first) throws Exception {
    var config = Auth.config(bootstrap, "compression.type", codec);
    var strings = new StringSerializer();
    try (var producer = new KafkaProducer<>(config, strings, strings)) {
      List<Future<RecordMetadata>> sent = new ArrayList<>();
      for (int n = first; n < first + records.share; n++) {
        var r = records.get(n);
        List<Header> headers =
            r.headers().isEmpty()
                ? List.of()
                : List.of(new RecordHeader("codec", Records.bytes(codec)));
        sent.add(
            producer.send(
                new ProducerRecord<>(
                    topic, r.partition(), r.timestamp(), r.key(), r.value(), headers)));
      }
      for (int i = 0; i < sent.size(); i++) {
        var r = records.get(first + i);
        var metadata = sent.get(i).get();
        Records.expect("delivery: partition", metadata.partition(), r.partition());
        Records.expect("delivery: offset", metadata.offset(), r.offset());
      }
    }
  }

  private static void consume(Map<String, Object> config, String topic, Records records) {
    var strings = new StringDeserializer();
    try (var consumer = new KafkaConsumer<>(config, strings, strings)) {
      List<TopicPartition> partitions = new ArrayList<>();
      for (int p = 0; p < Records.PARTITIONS; p++) {
        partitions.add(new TopicPartition(topic, p));
      }
      consumer.assign(partitions);
      consumer.seekToBeginning(partitions);
      read(consumer, records);
      var earliest = consumer.beginningOffsets(partitions);
      var latest = consumer.endOffsets(partitions);
      for (int p = 0; p < Records.PARTITIONS; p++) {
        Records.expect("earliest offset", earliest.get(partitions.get(p)), 0L);
        Records.expect("latest offset", latest.get(partitions.get(p)), records.end(p));
        var r = records.get(records.count / 2 + p);
        var partition = partitions.get(r.partition());
        var found = consumer.offsetsForTimes(Map.of(partition, r.timestamp())).get(partition);
        Records.expect("offset for timestamp", found.offset(), r.offset());
      }
    }
  }

  private static void consumeInGroup(
      String bootstrap, String protocol, Admin admin, String topic, Records records)
      throws Exception {
    String group = topic + "-" + protocol;
    var config =
        Auth.config(
            bootstrap, "group.id", group, "group.protocol", protocol, "auto.offset.reset", "earliest");
    var strings = new StringDeserializer();
    try (var consumer = new KafkaConsumer<>(config, strings, strings)) {
      consumer.subscribe(List.of(topic));
      read(consumer, records);
    } // Commits the offsets.
    var committed = admin.listConsumerGroupOffsets(group).partitionsToOffsetAndMetadata().get();
    for (int p = 0; p < Records.PARTITIONS; p++) {
      long offset = committed.get(new TopicPartition(topic, p)).offset();
      Records.expect("committed", offset, records.end(p));
    }
  }

  private static void read(KafkaConsumer<String, String> consumer, Records records) {
    records.rewind();
    while (!records.allRead()) {
      var polled = consumer.poll(Duration.ofSeconds(30));
      Records.expect("poll timed out", polled.isEmpty(), false);
      polled.forEach(r -> records.check(record(r)));
    }
  }

  private static Records.Record record(ConsumerRecord<String, String> r) {
    List<String> headers = new ArrayList<>();
    for (Header header : r.headers()) {
      headers.add(header.key());
      headers.add(new String(header.value()));
    }
    return new Records.Record(
        r.partition(), r.offset(), r.timestamp(), r.key(), r.value(), headers);
  }
}
