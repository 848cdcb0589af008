package shim;

import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import kafka.network.SocketServer;
import kafka.server.BrokerServer;
import kafka.server.ControllerServer;
import kafka.server.KafkaApis;
import org.apache.kafka.common.TopicPartitionInfo;
import org.apache.kafka.common.Uuid;
import org.apache.kafka.controller.Controller;
import org.apache.kafka.metadata.BrokerState;
import org.apache.kafka.metadata.LeaderAndIsr;
import org.apache.kafka.metadata.KRaftMetadataCache;
import org.mockito.Mockito;
import org.mockito.invocation.InvocationOnMock;
import org.mockito.stubbing.Answer;

/**
 * The server objects that tests inspect. They answer what a client can find out from {@link
 * Broker}. Any other call fails the test, whichever broker it runs against.
 */
public final class Stubs {
  public static BrokerServer brokerServer() {
    Broker broker = Broker.current;
    return stub(BrokerServer.class, call -> switch (call.getMethod().getName()) {
      case "config" -> broker.config;
      case "boundPort" -> broker.port;
      case "clusterId" -> broker.admin().describeCluster().clusterId().get();
      case "socketServer" -> socketServer(broker);
      case "metadataCache" -> metadataCache(broker);
      case "dataPlaneRequestProcessor" -> kafkaApis(broker);
      case "authorizerPlugin" -> scala.Option.empty();
      case "isShutdown" -> !broker.isRunning();
      case "brokerState" -> broker.isRunning() ? BrokerState.RUNNING : BrokerState.NOT_RUNNING;
      case "startup" -> {
        broker.start();
        yield null;
      }
      case "shutdown", "awaitShutdown" -> {
        broker.stop();
        yield null;
      }
      default -> throw internal(call);
    });
  }

  public static ControllerServer controllerServer() {
    Broker broker = Broker.current;
    return stub(ControllerServer.class, call -> switch (call.getMethod().getName()) {
      case "config" -> broker.config;
      case "clusterId" -> broker.admin().describeCluster().clusterId().get();
      case "controller" -> controller(broker);
      case "authorizerPlugin" -> scala.Option.empty();
      default -> throw internal(call);
    });
  }

  private static Controller controller(Broker broker) {
    return stub(Controller.class, call -> switch (call.getMethod().getName()) {
      case "findAllTopicIds" -> CompletableFuture.completedFuture(topicIds(broker));
      default -> throw internal(call);
    });
  }

  private static SocketServer socketServer(Broker broker) {
    return stub(SocketServer.class, call -> switch (call.getMethod().getName()) {
      case "config" -> broker.config;
      case "boundPort" -> broker.port;
      default -> throw internal(call);
    });
  }

  private static KafkaApis kafkaApis(Broker broker) {
    return stub(KafkaApis.class, call -> switch (call.getMethod().getName()) {
      case "metadataCache" -> metadataCache(broker);
      case "isConsumerGroupProtocolEnabled" -> true;
      default -> throw internal(call);
    });
  }

  private static KRaftMetadataCache metadataCache(Broker broker) {
    return stub(KRaftMetadataCache.class, call -> switch (call.getMethod().getName()) {
      case "hasAliveBroker" -> call.getArgument(0).equals(Broker.ID);
      case "getTopicId" -> topicIds(broker).getOrDefault(call.getArgument(0), Uuid.ZERO_UUID);
      case "numPartitions" -> partitions(broker, call.getArgument(0)).map(List::size);
      case "getLeaderAndIsr" -> partitions(broker, call.getArgument(0))
          .filter(partitions -> call.<Integer>getArgument(1) < partitions.size())
          .map(partitions -> new LeaderAndIsr(Broker.ID, List.of(Broker.ID)));
      default -> throw internal(call);
    });
  }

  private static Map<String, Uuid> topicIds(Broker broker) throws Exception {
    Map<String, Uuid> ids = new HashMap<>();
    broker.admin().listTopics().listings().get().forEach(topic -> ids.put(topic.name(), topic.topicId()));
    return ids;
  }

  private static Optional<List<TopicPartitionInfo>> partitions(Broker broker, String topic) throws Exception {
    try {
      return Optional.of(broker.admin().describeTopics(List.of(topic)).allTopicNames().get().get(topic).partitions());
    } catch (ExecutionException unknownTopic) {
      return Optional.empty();
    }
  }

  private static <T> T stub(Class<T> type, Answer<?> answer) {
    Answer<?> printable = call -> call.getMethod().getName().equals("toString") ? type.getName() : answer.answer(call);
    return Mockito.mock(type, Mockito.withSettings().stubOnly().defaultAnswer(printable));
  }

  /** Returns an Error, because tests that poll ignore exceptions until they time out. */
  private static Error internal(InvocationOnMock call) {
    return new Error("the test uses Kafka's internals: " + call.getMethod().getName());
  }
}
