import java.io.DataInputStream;
import java.io.IOException;
import java.net.Socket;
import java.nio.ByteBuffer;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.common.message.FetchRequestData;
import org.apache.kafka.common.message.FetchResponseData;
import org.apache.kafka.common.message.ProduceRequestData;
import org.apache.kafka.common.message.ProduceResponseData;
import org.apache.kafka.common.protocol.ApiKeys;
import org.apache.kafka.common.protocol.ApiMessage;
import org.apache.kafka.common.protocol.ByteBufferAccessor;
import org.apache.kafka.common.record.internal.MemoryRecords;
import org.apache.kafka.common.requests.RequestHeader;
import org.apache.kafka.common.requests.RequestUtils;
import org.apache.kafka.common.utils.internals.BufferSupplier;

/**
 * Produces generated batches, fetches those that the broker accepts, and reads them as the consumer
 * does. Each batch also goes to a topic with another codec, which shows the records that the broker
 * saw in it. Prints the number of records in the topic "as-sent", and the findings on stderr.
 *
 * <p>Arguments: HOST:PORT, the seed of the first batch, and the number of batches.
 */
final class Differential {
  private static final int PARTITIONS = 100; // Each request has one batch for each.
  private static final String AS_SENT = "as-sent";

  private final Socket socket;
  private final BufferSupplier buffers = BufferSupplier.create();
  private final Map<String, Integer> findings = new TreeMap<>();
  private long accepted;
  private long records;

  private Differential(Socket socket) {
    this.socket = socket;
  }

  public static void main(String[] args) throws Exception {
    try (var admin = Admin.create(Map.of("bootstrap.servers", args[0]))) {
      List<NewTopic> topics = new ArrayList<>(List.of(topic(AS_SENT, "producer")));
      Arrays.stream(Batches.CODECS).forEach(codec -> topics.add(topic(codec, codec)));
      admin.createTopics(topics).all().get();
    }
    String[] address = args[0].split(":");
    var run = new Differential(new Socket(address[0], Integer.parseInt(address[1])));
    run.socket.setTcpNoDelay(true);
    long first = Long.parseLong(args[1]);
    long count = Long.parseLong(args[2]);
    for (long seed = first; seed < first + count; seed += PARTITIONS) {
      run.round(seed);
    }
    run.findings.forEach((finding, times) -> System.err.printf("%6d x %s%n", times, finding));
    System.err.printf("%d of %d batches accepted, %d findings%n", run.accepted, count, run.findings.size());
    System.out.println(run.records);
    System.exit(run.findings.isEmpty() ? 0 : 1);
  }

  private static NewTopic topic(String name, String codec) {
    var configs = Map.of("compression.type", codec, "retention.ms", "-1", "max.message.bytes", "9000000",
        "message.timestamp.after.max.ms", "" + Long.MAX_VALUE);
    return new NewTopic(name, PARTITIONS, (short) 1).configs(configs);
  }

  private void round(long firstSeed) throws IOException {
    var batches = new Batches[PARTITIONS];
    for (int n = 0; n < PARTITIONS; n++) {
      batches[n] = new Batches(firstSeed + n);
    }
    long round = firstSeed / PARTITIONS;
    var stored = store(AS_SENT, batches);
    var converted = store(Batches.CODECS[round % 4 == 0 ? (int) (round / 4 % 5) : 0], batches);
    for (int n = 0; n < PARTITIONS; n++) {
      String problem = null;
      try {
        if (stored[n] != null) {
          accepted++;
          var read = read(stored[n]);
          records += read.size();
          problem = converted[n] != null && read.equals(read(converted[n])) ? null : "different records";
        } else if (batches[n].quirks.isEmpty()) {
          problem = "a valid batch was rejected";
        }
      } catch (RuntimeException | StackOverflowError | OutOfMemoryError error) {
        Throwable cause = error;
        while (cause.getCause() != null) {
          cause = cause.getCause();
        }
        problem = cause.toString().replaceAll("-?\\b[0-9a-f]*[0-9][0-9a-f]*", "N");
      }
      if (problem != null) {
        report(firstSeed + n, batches[n], problem);
      }
    }
  }

  private void report(long seed, Batches batch, String problem) {
    String finding = Batches.CODECS[batch.codec] + " " + batch.quirks + ": " + problem;
    if (findings.merge(finding, 1, Integer::sum) == 1) {
      String hex = HexFormat.of().formatHex(batch.bytes, 61, Math.min(batch.bytes.length, 261));
      System.err.printf("seed %d: %s%n  %s%n", seed, finding, hex);
    }
  }

  /** Reads the records of a batch, and checks them against its header. */
  private List<Object> read(MemoryRecords fetched) {
    var batch = fetched.batches().iterator().next();
    batch.ensureValid();
    List<Object> read = new ArrayList<>();
    long maxTime = -1;
    try (var iterator = batch.streamingIterator(buffers)) {
      while (iterator.hasNext()) {
        var record = iterator.next();
        record.ensureValid();
        if (record.offset() != batch.baseOffset() + read.size()) {
          throw new IllegalStateException("wrong offset");
        }
        maxTime = Math.max(maxTime, record.timestamp());
        read.add(Arrays.asList(record.timestamp(), record.key(), record.value(), List.of(record.headers())));
      }
    }
    if (batch.nextOffset() != batch.baseOffset() + read.size() || batch.maxTimestamp() != maxTime) {
      throw new IllegalStateException("wrong last offset or max timestamp");
    }
    return read;
  }

  /** Produces each batch to its own partition, and returns it as fetched, or null if rejected. */
  private MemoryRecords[] store(String topic, Batches[] batches) throws IOException {
    var produced = new ProduceRequestData.TopicProduceData().setName(topic);
    for (int n = 0; n < batches.length; n++) {
      var batch = MemoryRecords.readableRecords(ByteBuffer.wrap(batches[n].bytes));
      produced.partitionData().add(new ProduceRequestData.PartitionProduceData().setIndex(n).setRecords(batch));
    }
    var produce = new ProduceRequestData().setAcks((short) -1).setTimeoutMs(30_000);
    produce.topicData().add(produced);
    var fetched = new FetchRequestData.FetchTopic().setTopic(topic);
    var response = new ProduceResponseData(call(produce, 8), (short) 8);
    for (var partition : response.responses().iterator().next().partitionResponses()) {
      if (partition.errorCode() == 0) {
        var wanted = new FetchRequestData.FetchPartition().setPartition(partition.index());
        fetched.partitions().add(wanted.setFetchOffset(partition.baseOffset()).setPartitionMaxBytes(9_000_000));
      }
    }
    var stored = new MemoryRecords[batches.length];
    while (!fetched.partitions().isEmpty()) { // A response may not have room for all.
      var fetch = new FetchRequestData().setTopics(List.of(fetched));
      for (var partition : new FetchResponseData(call(fetch, 11), (short) 11).responses().get(0).partitions()) {
        if (partition.errorCode() != 0) {
          throw new IOException("Fetch failed with error " + partition.errorCode());
        }
        if (partition.records().sizeInBytes() > 0) {
          stored[partition.partitionIndex()] = (MemoryRecords) partition.records();
        }
      }
      fetched.partitions().removeIf(partition -> stored[partition.partition()] != null);
    }
    return stored;
  }

  /** Sends a request in a version that is not flexible, and returns the body of the response. */
  private ByteBufferAccessor call(ApiMessage request, int version) throws IOException {
    var header = new RequestHeader(ApiKeys.forId(request.apiKey()), (short) version, "differential", 0);
    var frame = RequestUtils.serialize(header.data(), header.headerVersion(), request, (short) version);
    socket.getOutputStream().write(ByteBuffer.allocate(4 + frame.remaining()).putInt(frame.remaining()).put(frame).array());
    var input = new DataInputStream(socket.getInputStream());
    return new ByteBufferAccessor(ByteBuffer.wrap(input.readNBytes(input.readInt())).position(4));
  }
}
