import java.nio.charset.StandardCharsets;
import java.util.Arrays;
import java.util.List;
import java.util.function.BooleanSupplier;

/** The numbered records that every client produces and verifies. tests/README.md specifies them. */
final class Records {
  static final int PARTITIONS = 3;

  record Record(
      int partition, long offset, long timestamp, String key, String value, List<String> headers) {}

  final List<String> codecs;
  final int share;
  final int count;
  private final long start;
  private final int[] seen = new int[PARTITIONS];

  /** Divides the records equally among the codecs. */
  Records(int count, List<String> codecs) {
    this.codecs = codecs;
    this.share = count / codecs.size();
    this.count = share * codecs.size();
    this.start = System.currentTimeMillis() - this.count;
  }

  Record get(int n) {
    String codec = codecs.get(n / share);
    return new Record(
        n % PARTITIONS,
        n / PARTITIONS,
        start + n,
        n % 2 == 0 ? "" + n : null,
        value(n),
        codec.equals("none") ? List.of() : List.of("codec", codec));
  }

  /** Returns the partition's end offset. */
  long end(int partition) {
    return (count - partition + PARTITIONS - 1) / PARTITIONS;
  }

  /** Resets the read position of every partition. */
  void rewind() {
    Arrays.fill(seen, 0);
  }

  /** Checks that a consumed record is the next one expected in its partition. */
  void check(Record actual) {
    Record expected = get(seen[actual.partition]++ * PARTITIONS + actual.partition);
    if (!actual.equals(expected)) {
      throw new AssertionError("got      %.300s\nexpected %.300s".formatted(actual, expected));
    }
  }

  boolean allRead() {
    return seen[0] + seen[1] + seen[2] == count;
  }

  private static String value(int n) {
    if (n % 10 == 4) {
      return null;
    }
    if (n % 10 == 7) {
      return "";
    }
    int size = n % 1000 == 500 ? 100_000 : n % 100 == 50 ? 10_000 : n % 10 == 5 ? 1_000 : 100;
    String text = n + " ";
    return text.repeat(size / text.length() + 1).substring(0, size);
  }

  static byte[] bytes(String text) {
    return text == null ? null : text.getBytes(StandardCharsets.UTF_8);
  }

  static void expect(String label, Object actual, Object expected) {
    if (!actual.equals(expected)) {
      throw new AssertionError(label + ": expected " + expected + ", got " + actual);
    }
  }

  /** Waits up to 10 s for a change that the broker may apply after it has responded. */
  static void eventually(String label, BooleanSupplier condition) throws InterruptedException {
    for (int i = 0; i < 100; i++) {
      if (condition.getAsBoolean()) {
        return;
      }
      Thread.sleep(100);
    }
    throw new AssertionError("timed out after 10 s waiting until " + label);
  }
}
