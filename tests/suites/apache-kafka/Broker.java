package shim;

import java.io.IOException;
import java.io.OutputStream;
import java.io.PrintStream;
import java.net.BindException;
import java.net.ServerSocket;
import java.net.Socket;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import java.util.concurrent.ExecutionException;
import kafka.server.KafkaConfig;
import kafka.server.KafkaRaftServer;
import kafka.tools.StorageTool;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.common.Uuid;
import org.apache.kafka.common.requests.ApiVersionsRequest;
import org.apache.kafka.common.requests.ApiVersionsResponse;
import org.apache.kafka.common.utils.Time;
import org.apache.kafka.common.utils.Utils;
import org.apache.kafka.server.IntegrationTestUtils;

/**
 * The single broker that replaces a test's cluster. It runs the command in the system property
 * {@code broker.command}, with a new DIR, PORT and SCHEMA.
 *
 * <p>If the command is {@code tests/lib/kafka}, Apache Kafka runs inside this JVM instead, because
 * a new JVM for each test would take ten times as long.
 */
public final class Broker {
  /** The broker of the running test. */
  public static Broker current;

  public static final int ID = 0;
  private static final String COMMAND = System.getProperty("broker.command");
  private static final boolean IS_KAFKA = COMMAND.contains("tests/lib/kafka ");
  private static final Map<Short, Short> MAX_VERSIONS = new HashMap<>();
  private static final int PORTS = 1000; // For each JVM.
  private static final int FIRST_PORT = 14000 + PORTS * Integer.getInteger("jvm.index");
  private static int usedPorts;

  final int port = freePort();
  final KafkaConfig config;
  private final Path directory = Files.createTempDirectory("broker");
  private final Map<String, String> testConfigs = new HashMap<>();
  private Process process;
  private KafkaRaftServer kafka;
  private Admin admin;

  /** Replaces the previous test's broker with a new one, which is not yet started. */
  public static void create(Map<?, ?> configs) throws Exception {
    destroy();
    current = new Broker(configs);
  }

  static void destroy() throws Exception {
    if (current == null) return;
    current.stop();
    Utils.delete(current.directory.toFile());
    current = null;
  }

  private Broker(Map<?, ?> configs) throws Exception {
    for (String name : Files.readAllLines(Path.of(System.getProperty("broker.configs")))) {
      if (configs.get(name) != null) testConfigs.put(name, configs.get(name).toString());
    }
    Properties properties = kafkaProperties();
    config = KafkaConfig.fromProps(properties, false);
    if (IS_KAFKA) formatKafkaStorage(properties);
  }

  public String address() {
    return "localhost:" + port;
  }

  public synchronized void start() throws Exception {
    if (isRunning()) return;
    if (IS_KAFKA) {
      kafka = new KafkaRaftServer(config, Time.SYSTEM);
      kafka.startup();
    } else {
      startProcess();
    }
    if (MAX_VERSIONS.isEmpty()) {
      ApiVersionsResponse response =
          IntegrationTestUtils.connectAndReceive(new ApiVersionsRequest.Builder().build((short) 3), port);
      response.data().apiKeys().forEach(api -> MAX_VERSIONS.put(api.apiKey(), api.maxVersion()));
    }
  }

  public synchronized void stop() throws InterruptedException {
    if (admin != null) admin.close(Duration.ZERO);
    if (process != null) process.destroyForcibly().waitFor();
    if (kafka != null) {
      kafka.shutdown();
      kafka.awaitShutdown();
    }
    admin = null;
    process = null;
    kafka = null;
  }

  boolean isRunning() {
    return process != null || kafka != null;
  }

  synchronized Admin admin() {
    if (admin == null) admin = Admin.create(Map.of("bootstrap.servers", address()));
    return admin;
  }

  /** Limits an API's version to what the broker advertises, as a client would. */
  public static short limitVersion(short apiKey, short version) {
    return (short) Math.min(version, MAX_VERSIONS.getOrDefault(apiKey, version));
  }

  /** Waits for Kafka's broker to apply what its controller has acknowledged. */
  public static void awaitMetadata() throws InterruptedException {
    if (IS_KAFKA) Thread.sleep(300);
  }

  /** Waits for the group and transaction coordinators, which Kafka loads on first use. */
  public void awaitCoordinators() throws Exception {
    admin().listConsumerGroupOffsets("none").all().get();
    try {
      admin().describeTransactions(List.of("none")).all().get();
    } catch (ExecutionException notFound) {
      // The coordinator has responded.
    }
  }

  private void startProcess() throws Exception {
    String command =
        COMMAND
            .replace("DIR", directory.toString())
            .replace("127.0.0.1:PORT", address())
            .replace("SCHEMA", directory.getFileName().toString());
    List<String> arguments = new ArrayList<>(List.of(command.trim().split(" +")));
    arguments.addAll(List.of("--node-id=" + ID, "--advertise=" + address(), "--log-level=error"));
    testConfigs.forEach((name, value) -> arguments.add("--" + name.replace('.', '-') + "=" + value));
    process = new ProcessBuilder(arguments).inheritIO().start();
    while (true) {
      try (Socket listening = new Socket("localhost", port)) {
        return;
      } catch (IOException notYet) {
        if (!process.isAlive()) throw new IOException("the broker exited: " + arguments);
        Thread.sleep(20);
      }
    }
  }

  /** The configs of a single Kafka node. Tests also read them through {@link #config}. */
  private Properties kafkaProperties() throws IOException {
    String controller = "localhost:" + freePort();
    Properties properties = new Properties();
    properties.put("process.roles", "broker,controller");
    properties.put("node.id", String.valueOf(ID));
    properties.put("listeners", "PLAINTEXT://" + address() + ",CONTROLLER://" + controller);
    properties.put("controller.listener.names", "CONTROLLER");
    properties.put("controller.quorum.voters", ID + "@" + controller);
    properties.put("controller.quorum.election.timeout.ms", "200");
    properties.put("controlled.shutdown.enable", "false");
    properties.put("log.dirs", directory.resolve("kafka").toString());
    properties.put("log.cleaner.dedupe.buffer.size", "2097152");
    properties.put("group.initial.rebalance.delay.ms", "200");
    properties.put("group.consumer.assignment.interval.ms", "0"); // Straum does not delay assignments.
    properties.put("group.share.assignment.interval.ms", "0");
    for (String topic : List.of("offsets.topic", "transaction.state.log", "share.coordinator.state.topic")) {
      properties.put(topic + ".num.partitions", "1");
      properties.put(topic + ".replication.factor", "1");
      properties.put(topic + ".min.isr", "1");
    }
    properties.putAll(testConfigs);
    return properties;
  }

  private void formatKafkaStorage(Properties properties) throws IOException {
    Path file = directory.resolve("server.properties");
    try (var writer = Files.newBufferedWriter(file)) {
      properties.store(writer, null);
    }
    String[] arguments = {"format", "--cluster-id=" + Uuid.randomUuid(), "--config=" + file};
    StorageTool.execute(arguments, new PrintStream(OutputStream.nullOutputStream()));
  }

  /** Ephemeral ports would not do: one can be handed out again before its broker listens on it. */
  private static int freePort() throws IOException {
    for (int attempt = 1; ; attempt++) {
      try (ServerSocket socket = new ServerSocket(FIRST_PORT + usedPorts++ % PORTS)) {
        return socket.getLocalPort();
      } catch (BindException inUse) {
        if (attempt == PORTS) throw inUse;
      }
    }
  }
}
