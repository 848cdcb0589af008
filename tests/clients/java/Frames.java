import java.io.BufferedReader;
import java.io.ByteArrayOutputStream;
import java.io.InputStreamReader;
import java.nio.ByteBuffer;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import org.apache.kafka.common.protocol.ApiKeys;
import org.apache.kafka.common.protocol.ByteBufferAccessor;
import org.apache.kafka.common.record.internal.RecordBatch;
import org.apache.kafka.common.record.internal.Records;
import org.apache.kafka.common.requests.AbstractResponse;
import org.apache.kafka.common.requests.FetchResponse;
import org.apache.kafka.common.requests.RequestHeader;
import org.apache.kafka.common.requests.ResponseHeader;

/**
 * Parses captured responses with Kafka's own parser. Reports responses that have trailing bytes,
 * contain a corrupt batch, or match no request.
 *
 * <p>Reads tshark's "follow,tcp,raw" output for each connection from stdin. Argument: the file that
 * receives the shortest exchange of each API key and version, in hexadecimal.
 */
final class Frames {
  private static final short UNSUPPORTED_VERSION = 35; // Kafka error code.

  private final Map<String, Exchange> shortest = new TreeMap<>();
  private int failures;

  private record Exchange(byte[] request, byte[] response) {
    int size() {
      return request.length + response.length;
    }
  }

  public static void main(String[] args) throws Exception {
    var frames = new Frames();
    var client = new ByteArrayOutputStream();
    var broker = new ByteArrayOutputStream();
    for (String line : new BufferedReader(new InputStreamReader(System.in)).lines().toList()) {
      if (line.startsWith("=")) { // A separator precedes and follows each connection.
        frames.connection(split(client), split(broker));
        client.reset();
        broker.reset();
      } else if (line.matches("\t?[0-9a-f]+")) {
        (line.startsWith("\t") ? broker : client).write(HexFormat.of().parseHex(line.strip()));
      }
    }
    List<String> transcript = new ArrayList<>();
    frames.shortest.forEach(
        (name, exchange) -> {
          transcript.add(name);
          transcript.add("> " + HexFormat.of().formatHex(exchange.request));
          transcript.add("< " + HexFormat.of().formatHex(exchange.response));
        });
    Files.write(Path.of(args[0]), transcript);
    System.exit(frames.failures == 0 ? 0 : 1);
  }

  /** Splits a stream into frames. Ignores a last frame that the capture truncated. */
  private static List<byte[]> split(ByteArrayOutputStream stream) {
    List<byte[]> frames = new ArrayList<>();
    var bytes = ByteBuffer.wrap(stream.toByteArray());
    while (bytes.remaining() >= 4 && bytes.getInt(bytes.position()) <= bytes.remaining() - 4) {
      byte[] frame = new byte[bytes.getInt()];
      bytes.get(frame);
      frames.add(frame);
    }
    return frames;
  }

  private void connection(List<byte[]> requests, List<byte[]> responses) {
    Map<Integer, byte[]> pending = new HashMap<>();
    for (byte[] request : requests) {
      pending.put(ByteBuffer.wrap(request).getInt(4), request);
    }
    for (byte[] response : responses) {
      byte[] request = pending.remove(ByteBuffer.wrap(response).getInt());
      if (request == null) {
        report("response without a matching request", response);
      } else {
        exchange(request, response);
      }
    }
  }

  private void exchange(byte[] request, byte[] response) {
    RequestHeader header = RequestHeader.parse(ByteBuffer.wrap(request));
    ApiKeys key = header.apiKey();
    String name = key.name + " " + header.apiVersion();
    ByteBuffer buffer = ByteBuffer.wrap(response);
    // An unsupported ApiVersions version is rejected with a version 0 response.
    boolean rejected = key == ApiKeys.API_VERSIONS && buffer.getShort(4) == UNSUPPORTED_VERSION;
    short version = rejected ? 0 : header.apiVersion();
    try {
      ResponseHeader.parse(buffer, key.responseHeaderVersion(version));
      AbstractResponse parsed =
          AbstractResponse.parseResponse(key, new ByteBufferAccessor(buffer), version);
      if (buffer.hasRemaining()) {
        report(name + ": " + buffer.remaining() + " trailing bytes", response);
      }
      if (parsed instanceof FetchResponse fetched) {
        checkBatches(fetched);
      }
    } catch (RuntimeException e) {
      report(name + ": " + e, response);
    }
    var exchange = new Exchange(request, response);
    shortest.merge(name, exchange, (old, other) -> other.size() < old.size() ? other : old);
  }

  private static void checkBatches(FetchResponse fetched) {
    for (var topic : fetched.data().responses()) {
      for (var partition : topic.partitions()) {
        for (RecordBatch batch : ((Records) partition.records()).batches()) {
          batch.ensureValid();
        }
      }
    }
  }

  private void report(String problem, byte[] frame) {
    failures++;
    System.out.printf("%s%n  %.400s%n", problem, HexFormat.of().formatHex(frame));
  }
}
