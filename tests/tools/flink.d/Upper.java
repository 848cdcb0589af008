import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.kafka.sink.KafkaRecordSerializationSchema;
import org.apache.flink.connector.kafka.sink.KafkaSink;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.connector.kafka.source.enumerator.initializer.OffsetsInitializer;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.kafka.clients.consumer.OffsetResetStrategy;

/**
 * Copies lines from one topic to another in uppercase, exactly once. Arguments: BOOTSTRAP INPUT
 * OUTPUT CHECKPOINT_DIR [CHECKPOINT].
 */
@SuppressWarnings("deprecation") // Flink's API takes a deprecated Kafka class.
public class Upper {
  public static void main(String[] args) throws Exception {
    var settings = new Configuration();
    settings.setString("execution.checkpointing.interval", "1 s");
    settings.setString("execution.checkpointing.dir", "file://" + args[3]);
    settings.setString("execution.checkpointing.externalized-checkpoint-retention", "RETAIN_ON_CANCELLATION");
    if (args.length > 4) {
      settings.setString("execution.state-recovery.path", "file://" + args[4]);
    }
    var environment = StreamExecutionEnvironment.getExecutionEnvironment(settings);
    var source = KafkaSource.<String>builder()
        .setBootstrapServers(args[0])
        .setGroupId("upper-" + args[1])
        .setTopics(args[1])
        .setStartingOffsets(OffsetsInitializer.committedOffsets(OffsetResetStrategy.EARLIEST))
        .setValueOnlyDeserializer(new SimpleStringSchema())
        .build();
    var sink = KafkaSink.<String>builder()
        .setBootstrapServers(args[0])
        .setDeliveryGuarantee(DeliveryGuarantee.EXACTLY_ONCE)
        .setTransactionalIdPrefix(args[2])
        .setProperty("transaction.timeout.ms", "600000") // Flink's default of one hour exceeds the broker's limit.
        .setRecordSerializer(KafkaRecordSerializationSchema.builder()
            .setTopic(args[2])
            .setValueSerializationSchema(new SimpleStringSchema())
            .build())
        .build();
    environment.fromSource(source, WatermarkStrategy.noWatermarks(), "lines").map(line -> line.toUpperCase()).sinkTo(sink);
    environment.execute();
  }
}
