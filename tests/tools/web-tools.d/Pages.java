import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.stream.Collectors;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.OffsetSpec;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.serialization.StringDeserializer;

/**
 * Makes the calls that Kafka UI and AKHQ use to render their pages. Prints the topic's record
 * count, the number of records consumed, and the group's lag. Arguments: BOOTSTRAP TOPIC GROUP.
 */
final class Pages {
  public static void main(String[] args) throws Exception {
    String topic = args[1];
    String group = args[2];
    Map<String, Object> config = Map.of("bootstrap.servers", args[0]);
    try (Admin admin = Admin.create(config)) {
      var brokers = admin.describeCluster().nodes().get().stream().map(node -> node.id()).toList();
      var broker = new ConfigResource(ConfigResource.Type.BROKER, brokers.get(0).toString());
      var settings = new ConfigResource(ConfigResource.Type.TOPIC, topic);
      check(admin.describeConfigs(List.of(broker, settings)).all().get().get(settings).get("retention.ms") != null);

      check(admin.listTopics().names().get().contains(topic));
      var partitions =
          admin.describeTopics(List.of(topic)).allTopicNames().get().get(topic).partitions().stream()
              .map(partition -> new TopicPartition(topic, partition.partition()))
              .toList();
      var directories = admin.describeLogDirs(brokers).allDescriptions().get();
      check(
          directories.values().stream()
              .flatMap(dirs -> dirs.values().stream())
              .anyMatch(dir -> dir.replicaInfos().containsKey(partitions.get(0))));
      var ends =
          admin.listOffsets(partitions.stream().collect(Collectors.toMap(p -> p, p -> OffsetSpec.latest()))).all().get();
      long records = ends.values().stream().mapToLong(end -> end.offset()).sum();

      check(admin.listConsumerGroups().all().get().stream().anyMatch(listing -> listing.groupId().equals(group)));
      check(admin.describeConsumerGroups(List.of(group)).all().get().get(group).members().isEmpty());
      var positions = admin.listConsumerGroupOffsets(group).partitionsToOffsetAndMetadata().get();
      long lag = records - positions.values().stream().mapToLong(position -> position.offset()).sum();
      System.out.println(records + " " + read(config, partitions, records) + " " + lag);
    }
  }

  private static long read(Map<String, Object> config, List<TopicPartition> partitions, long records) {
    var text = new StringDeserializer();
    long read = 0;
    try (var consumer = new KafkaConsumer<>(config, text, text)) {
      consumer.assign(partitions);
      consumer.seekToBeginning(partitions);
      while (read < records) read += consumer.poll(Duration.ofSeconds(1)).count();
    }
    return read;
  }

  private static void check(boolean condition) {
    if (!condition) throw new IllegalStateException("unexpected response");
  }
}
