package shim;

import javassist.ClassPool;
import javassist.CtClass;
import javassist.CtMethod;

/**
 * Rewrites Kafka's two test harnesses to use {@link Broker} instead of starting a cluster. No test
 * or assertion is changed. Argument: the directory for the rewritten classes, which must precede
 * Kafka's jars on the class path.
 *
 * <p>The snippets are in Javassist's dialect: $1 is the first parameter and $_ the result.
 */
public final class Patch implements AutoCloseable {
  private static String outputDirectory;

  public static void main(String[] arguments) throws Exception {
    outputDirectory = arguments[0];
    patchClusterTests();
    patchQuorumTestHarness();
    patchUtilities();
  }

  /** The harness of tests that are annotated with @ClusterTest. */
  private static void patchClusterTests() throws Exception {
    try (Patch patch = new Patch("org.apache.kafka.common.test.junit.RaftClusterInvocationContext$RaftClusterInstance")) {
      patch.replace("format", "if (!formatted.getAndSet(true)) shim.Broker.create(clusterConfig.serverProperties());");
      patch.replace("start", "format(); started.set(true); shim.Broker.current.start();");
      patch.replace("stop", "stopped.set(true); shim.Broker.current.stop();");
      patch.replace("waitForReadyBrokers", "");
      patch.replace("bootstrapServers", "return shim.Broker.current.address();");
      patch.replace("bootstrapControllers", "throw new Error(\"the test connects to a KRaft controller\");");
      patch.replace("brokers", "return " + mapFromId("shim.Stubs.brokerServer()") + ";");
      patch.replace("controllers", "return " + mapFromId("shim.Stubs.controllerServer()") + ";");
      patch.replace("findBrokerOrThrow", "return shim.Stubs.brokerServer();");
      patch.replace("firstFatalException", "return java.util.Optional.empty();");
      patch.replace("firstNonFatalException", "return java.util.Optional.empty();");
    }
    try (Patch patch = new Patch("org.apache.kafka.common.test.ClusterInstance")) {
      patch.replace("ensureConsistentMetadata", "shim.Broker.awaitMetadata();");
      patch.replace("waitTopicDeletion", "shim.Broker.awaitMetadata();");
      patch.prepend("createTopic", "$3 = 1;"); // The replication factor.
      // A test that stops one of its three brokers stops the only one. A producer that noticed that in
      // time would discard its metadata (KIP-899), and block in its next send.
      patch.prepend("producer", "$1 = new java.util.HashMap($1); $1.putIfAbsent(\"metadata.recovery.strategy\", \"none\");");
    }
    try (Patch patch = new Patch("org.apache.kafka.common.test.junit.ClusterTestExtensions")) {
      // Runs a test once, instead of once with a combined and once with a separate controller.
      patch.append("processClusterTestInternal", "$_ = $_.subList(0, 1);");
      patch.replace("afterEach", ""); // Would report the threads of Broker as leaks.
    }
  }

  /** The older harness, whose tests inherit from QuorumTestHarness. */
  private static void patchQuorumTestHarness() throws Exception {
    try (Patch patch = new Patch("kafka.server.QuorumTestHarness")) {
      patch.replace("setUp", "testInfo = $1;");
      patch.replace("tearDown", "");
      patch.replace("verifyNoUnexpectedThreads", "");
      patch.replace("setUpClass", "");
      patch.replace("tearDownClass", "");
      patch.replace("createBroker", "shim.Broker.create($1.originals()); if ($3) shim.Broker.current.start(); return shim.Stubs.brokerServer();");
      patch.replace("controllerServer", "return shim.Stubs.controllerServer();");
      patch.replace("controllerServers", "return scala.collection.immutable.Nil$.MODULE$.$colon$colon(controllerServer());");
    }
    try (Patch patch = new Patch("kafka.integration.KafkaServerTestHarness")) {
      patch.append("configs", "$_ = (scala.collection.Seq) $_.take(1);"); // One per broker.
      patch.replace("waitForUserScramCredentialToAppearOnAllBrokers", "shim.Broker.awaitMetadata();");
    }
  }

  private static void patchUtilities() throws Exception {
    try (Patch patch = new Patch("kafka.utils.TestUtils$")) {
      // Replaces a replication factor ($4) or a replica assignment ($5) with a single replica.
      patch.prepend("createTopicWithAdminRaw", "$4 = 1; if (!$5.isEmpty()) $3 = $5.size(); $5 = scala.collection.immutable.Map$.MODULE$.empty();");
      patch.replace("createOffsetsTopicWithAdmin", "shim.Broker.current.awaitCoordinators(); return null;");
      patch.replace("ensureConsistentKRaftMetadata", "shim.Broker.awaitMetadata();");
      patch.replace("waitUntilLeaderIsKnown", "return shim.Broker.ID;");
    }
    try (Patch patch = new Patch("kafka.server.GroupCoordinatorBaseRequestTest")) {
      patch.replace("createTransactionStateTopic", "shim.Broker.current.awaitCoordinators();");
    }
    try (Patch patch = new Patch("org.apache.kafka.common.protocol.ApiKeys")) {
      // Tests loop over all versions up to this one, without negotiating.
      patch.append("latestVersion", "$_ = shim.Broker.limitVersion(id, $_);");
    }
  }

  private static String mapFromId(String value) {
    return "java.util.Collections.singletonMap(Integer.valueOf(shim.Broker.ID), " + value + ")";
  }

  private final CtClass target;

  private Patch(String className) throws Exception {
    target = ClassPool.getDefault().get(className);
  }

  private void replace(String method, String body) throws Exception {
    for (CtMethod overload : overloads(method)) overload.setBody("{" + body + "}");
  }

  /** Inserts code that changes the arguments, in the overloads that have any. */
  private void prepend(String method, String code) throws Exception {
    for (CtMethod overload : overloads(method)) {
      if (overload.getParameterTypes().length > 0) overload.insertBefore("{" + code + "}");
    }
  }

  private void append(String method, String code) throws Exception {
    for (CtMethod overload : overloads(method)) overload.insertAfter("{" + code + "}");
  }

  private CtMethod[] overloads(String method) throws Exception {
    CtMethod[] overloads = target.getDeclaredMethods(method);
    if (overloads.length == 0) throw new NoSuchMethodException(target.getName() + "." + method);
    return overloads;
  }

  @Override
  public void close() throws Exception {
    target.writeFile(outputDirectory);
  }
}
