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
    if (arguments.length > 3) Thread.sleep(Long.MAX_VALUE);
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
    Map<String, Object> config = Map.of("bootstrap.servers", arguments[0]);
    var factory = new ShareKafkaListenerContainerFactory<String, String>(
        new DefaultShareConsumerFactory<>(config, StringDeserializer::new, StringDeserializer::new));
    factory.getContainerProperties().setShareAckMode(ShareAckMode.MANUAL);
    return factory;
  }
}
