import java.util.Map;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.kafka.annotation.EnableKafka;
import org.springframework.kafka.annotation.KafkaListener;
import org.springframework.kafka.config.ConcurrentKafkaListenerContainerFactory;
import org.springframework.kafka.config.TopicBuilder;
import org.springframework.kafka.core.DefaultKafkaConsumerFactory;
import org.springframework.kafka.core.DefaultKafkaProducerFactory;
import org.springframework.kafka.core.KafkaAdmin;
import org.springframework.kafka.core.KafkaTemplate;
import org.springframework.messaging.handler.annotation.SendTo;

/**
 * Copies lines from one topic to another in uppercase. System properties: bootstrap, lines,
 * uppercase, partitions, retention.
 */
@Configuration(proxyBeanMethods = false)
@EnableKafka
public class Upper {
  private static final Map<String, Object> BROKER = Map.of("bootstrap.servers", System.getProperty("bootstrap"));

  public static void main(String[] args) {
    new AnnotationConfigApplicationContext(Upper.class).registerShutdownHook();
  }

  @KafkaListener(id = "upper-${lines}", topics = "${lines}", concurrency = "2", properties = "auto.offset.reset=earliest")
  @SendTo("${uppercase}")
  public String upper(String line) {
    return line.toUpperCase();
  }

  @Bean
  KafkaAdmin admin() {
    var admin = new KafkaAdmin(BROKER);
    admin.setModifyTopicConfigs(true);
    return admin;
  }

  @Bean
  NewTopic lines() {
    return TopicBuilder.name(System.getProperty("lines"))
        .partitions(Integer.getInteger("partitions"))
        .config("retention.ms", System.getProperty("retention"))
        .build();
  }

  @Bean
  ConcurrentKafkaListenerContainerFactory<String, String> kafkaListenerContainerFactory() {
    var text = new StringDeserializer();
    var factory = new ConcurrentKafkaListenerContainerFactory<String, String>();
    factory.setConsumerFactory(new DefaultKafkaConsumerFactory<>(BROKER, text, text));
    factory.setReplyTemplate(new KafkaTemplate<>(
        new DefaultKafkaProducerFactory<>(BROKER, new StringSerializer(), new StringSerializer())));
    return factory;
  }
}
