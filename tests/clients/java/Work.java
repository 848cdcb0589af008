import java.time.Duration;
import java.util.List;
import org.apache.kafka.clients.consumer.AcknowledgeType;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.common.serialization.StringDeserializer;

/** A share consumer for tests/clients/queues. Arguments: BOOTSTRAP TOPIC GROUP [stall]. */
final class Work {
  public static void main(String[] args) throws Exception {
    long jobMs = Long.parseLong(System.getenv().getOrDefault("JOB_MS", "0"));
    var config = Auth.config(args[0], "group.id", args[2], "share.acknowledgement.mode", "explicit");
    config.put("share.acquire.mode", System.getenv().getOrDefault("ACQUIRE_MODE", "batch_optimized"));
    if (jobMs > 0) config.put("max.poll.records", "1");
    var strings = new StringDeserializer();
    try (var consumer = new KafkaShareConsumer<>(config, strings, strings)) {
      consumer.subscribe(List.of(args[1]));
      while (true) {
        for (var record : consumer.poll(Duration.ofSeconds(1))) {
          int deliveryCount = record.deliveryCount().orElseThrow();
          System.out.println(record.value() + " " + deliveryCount);
          Thread.sleep(args.length > 3 ? Long.MAX_VALUE : jobMs);
          consumer.acknowledge(record, outcome(record.value().split(" "), deliveryCount));
        }
      }
    }
  }

  private static AcknowledgeType outcome(String[] job, int deliveryCount) {
    if (deliveryCount < Integer.parseInt(job[1])) return AcknowledgeType.RELEASE;
    return job[2].equals("accept") ? AcknowledgeType.ACCEPT : AcknowledgeType.REJECT;
  }
}
