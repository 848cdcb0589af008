import java.util.HashMap;
import java.util.Map;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.kafka.annotation.EnableKafka;
import org.springframework.kafka.annotation.KafkaListener;
import org.springframework.kafka.config.ShareKafkaListenerContainerFactory;
import org.springframework.kafka.core.DefaultShareConsumerFactory;
import org.springframework.kafka.listener.ContainerProperties.ShareAckMode;
import org.springframework.kafka.support.ShareAcknowledgment;

/** A share consumer for tests/clients/queues. Arguments: BOOTSTRAP TOPIC GROUP [stall]. */
@Configuration(proxyBeanMethods = false)
@EnableKafka
public class Work {
  private static final long JOB_MS = Long.parseLong(System.getenv().getOrDefault("JOB_MS", "0"));
  private static String[] arguments;

  public static void main(String[] args) {
    arguments = args;
    System.setProperty("topic", args[1]);
    System.setProperty("group", args[2]);
    new AnnotationConfigApplicationContext(Work.class);
  }

  @KafkaListener(topics = "${topic}", groupId = "${group}", containerFactory = "shareFactory")
  public void work(ConsumerRecord<String, String> record, ShareAcknowledgment acknowledgment) throws InterruptedException {
    int deliveryCount = record.deliveryCount().orElseThrow();
    System.out.println(record.value() + " " + deliveryCount);
    Thread.sleep(arguments.length > 3 ? Long.MAX_VALUE : JOB_MS);
    String[] job = record.value().split(" ");
    if (deliveryCount < Integer.parseInt(job[1])) {
      acknowledgment.release();
    } else if (job[2].equals("accept")) {
      acknowledgment.acknowledge();
    } else {
      acknowledgment.reject();
    }
  }

  @Bean
  ShareKafkaListenerContainerFactory<String, String> shareFactory() {
    Map<String, Object> config = new HashMap<>(Map.of("bootstrap.servers", arguments[0]));
    if (JOB_MS > 0) config.put("max.poll.records", 1);
    var factory = new ShareKafkaListenerContainerFactory<String, String>(
        new DefaultShareConsumerFactory<>(config, StringDeserializer::new, StringDeserializer::new));
    factory.getContainerProperties().setShareAckMode(ShareAckMode.MANUAL);
    return factory;
  }
}
