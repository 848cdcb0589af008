package org.apache.kafka.tools; // For ShareConsumerPerformance.run.

import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.AlterConfigOp;
import org.apache.kafka.clients.admin.ConfigEntry;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.clients.consumer.ShareConsumer;
import org.apache.kafka.common.config.ConfigResource;

/**
 * Runs Kafka's ShareConsumerPerformance repeatedly in one JVM, for bench/queues. Prints the tool's
 * result line for each round, after the number of consumers.
 *
 * <p>The tool's clock includes joining the group, which takes Kafka a heartbeat interval of five
 * seconds. The consumers are therefore kept from one run to the next, and the first run of a group
 * is not reported.
 *
 * <p>Arguments: BOOTSTRAP TOPIC RECORDS ROUNDS WARM_UP_SECONDS CONSUMERS...
 */
public final class ShareLoad implements AutoCloseable {
  private static String bootstrap, topic, records;
  private static Admin admin;
  private static int groupCount;

  private final String group = "group-" + groupCount++;
  private final int size;
  private final Map<String, ShareConsumer<byte[], byte[]>> consumers = new HashMap<>();

  public static void main(String[] args) throws Exception {
    bootstrap = args[0];
    topic = args[1];
    records = args[2];
    int rounds = Integer.parseInt(args[3]);
    admin = Admin.create(Map.of("bootstrap.servers", bootstrap));

    long warmUpEnd = System.nanoTime() + Duration.ofSeconds(Long.parseLong(args[4])).toNanos();
    while (System.nanoTime() < warmUpEnd) {
      try (var load = new ShareLoad(10)) {
        for (int round = 0; round < rounds && System.nanoTime() < warmUpEnd; round++) load.run("-");
      }
    }
    for (String size : List.of(args).subList(5, args.length)) {
      try (var load = new ShareLoad(Integer.parseInt(size))) {
        for (int round = 0; round < rounds; round++) load.run(size);
      }
    }
    admin.close();
  }

  /** Starts a new group at the beginning of the topic, and waits until all members have joined. */
  private ShareLoad(int size) throws Exception {
    this.size = size;
    var earliest = new AlterConfigOp(new ConfigEntry("share.auto.offset.reset", "earliest"), AlterConfigOp.OpType.SET);
    admin.incrementalAlterConfigs(Map.of(new ConfigResource(ConfigResource.Type.GROUP, group), List.of(earliest))).all().get();
    Thread.sleep(500); // The config must reach the partition's leader.
    run("-");
    consumers.values().forEach(consumer -> consumer.poll(Duration.ZERO)); // A thread may have started too late to poll.
    while (assignedMembers() < size) Thread.sleep(200);
  }

  private long assignedMembers() throws Exception {
    var members = admin.describeShareGroups(List.of(group)).all().get().get(group).members();
    return members.stream().filter(member -> !member.assignment().topicPartitions().isEmpty()).count();
  }

  private void run(String label) {
    System.out.print(label + ", ");
    // Despite its description, --timeout limits the whole run.
    String options = "--bootstrap-server %s --topic %s --group %s --threads %d --num-records %s --timeout 120000 --hide-header";
    ShareConsumerPerformance.run(options.formatted(bootstrap, topic, group, size, records).split(" "), this::consumer);
  }

  private ShareConsumer<byte[], byte[]> consumer(Properties config) {
    return consumers.computeIfAbsent(config.getProperty("client.id"), id -> new KafkaShareConsumer<>(config) {
      @Override
      public void close(Duration timeout) {} // The tool calls this after each run.
    });
  }

  @Override
  public void close() throws InterruptedException {
    var threads = consumers.values().stream().map(consumer -> new Thread(consumer::close)).toList();
    threads.forEach(Thread::start); // Each waits for its last fetch.
    for (Thread thread : threads) thread.join();
  }
}
