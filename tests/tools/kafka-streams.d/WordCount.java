import java.time.Duration;
import java.util.List;
import java.util.Properties;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.kstream.Grouped;
import org.apache.kafka.streams.kstream.Materialized;
import org.apache.kafka.streams.kstream.TimeWindows;

/**
 * Counts the words in a topic. Writes totals under the key WORD, and counts per ten-second window
 * under WORD@TIME. Arguments: BOOTSTRAP LINES COUNTS STATE_DIR.
 */
public class WordCount {
  public static void main(String[] args) {
    var settings = new Properties();
    settings.put("bootstrap.servers", args[0]);
    settings.put("application.id", "counts-of-" + args[1]);
    settings.put("state.dir", args[3]);
    settings.put("default.key.serde", Serdes.StringSerde.class);
    settings.put("default.value.serde", Serdes.StringSerde.class);
    settings.put("statestore.cache.max.bytes", 0); // Write every update to the changelog.

    var builder = new StreamsBuilder();
    var words =
        builder.<String, String>stream(args[1])
            .flatMapValues(line -> List.of(line.split(" ")))
            .groupBy((key, word) -> word, Grouped.as("words"));
    words
        .count(Materialized.as("counts"))
        .toStream()
        .mapValues(count -> count.toString())
        .to(args[2]);
    words
        .windowedBy(TimeWindows.ofSizeAndGrace(Duration.ofSeconds(10), Duration.ofHours(1)))
        .count(Materialized.as("windows"))
        .toStream((word, count) -> word.key() + "@" + word.window().start())
        .mapValues(count -> count.toString())
        .to(args[2]);
    new KafkaStreams(builder.build(), settings).start();
  }
}
