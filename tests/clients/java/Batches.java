import com.github.luben.zstd.ZstdCompressCtx;
import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.nio.ByteBuffer;
import java.nio.ByteOrder;
import java.util.Arrays;
import java.util.Random;
import java.util.Set;
import java.util.TreeSet;
import java.util.zip.CRC32;
import java.util.zip.CRC32C;
import java.util.zip.Deflater;
import java.util.zip.DeflaterOutputStream;
import net.jpountz.lz4.LZ4Factory;
import net.jpountz.xxhash.XXHashFactory;
import org.xerial.snappy.Snappy;

/**
 * Generates a record batch with a correct length and CRC that may have quirks: unusual or invalid
 * encodings in its header, its records or its compression. A batch without quirks is valid.
 */
final class Batches {
  static final String[] CODECS = {"uncompressed", "gzip", "snappy", "lz4", "zstd"};

  final Set<String> quirks = new TreeSet<>();
  final int codec;
  final byte[] bytes;
  private final Random random;
  private boolean allowsQuirks;

  Batches(long seed) throws IOException {
    random = new Random(seed * 0x9E3779B97F4A7C15L);
    codec = random.nextInt(CODECS.length);
    allowsQuirks = codec == 0 || random.nextInt(8) == 0;
    int count = 1 + random.nextInt(3);
    var records = new Out();
    for (int index = 0; index < count; index++) {
      records.add(record(index));
    }
    byte[] body = garble(records.toByteArray(), "records");
    long time = quirk("base timestamp", 20) ? extreme() : 1_700_000_000_000L;
    var batch = new Out().big(0, 8).big(0, 4).big(-1, 4).big(2, 1).big(0, 4);
    batch.big(codec | (quirk("attributes", 20) ? 8 << random.nextInt(13) : 0), 2);
    batch.big(nudge(count - 1, "last offset delta"), 4).big(time, 8);
    batch.big(quirk("max timestamp", 20) ? extreme() : time, 8).big(-1, 8).big(-1, 2).big(-1, 4);
    batch.big(nudge(count, "count"), 4);
    allowsQuirks = true;
    bytes = batch.add(codec == 0 ? body : compress(body)).toByteArray();
    var crc = new CRC32C();
    crc.update(bytes, 21, bytes.length - 21);
    ByteBuffer.wrap(bytes).putInt(8, bytes.length - 12).putInt(17, (int) crc.getValue());
  }

  private boolean quirk(String name, int oneIn) {
    boolean applies = allowsQuirks && random.nextInt(oneIn << 2 * quirks.size()) == 0;
    if (applies) {
      quirks.add(name);
    }
    return applies;
  }

  private long pick(long... values) {
    return values[random.nextInt(values.length)];
  }

  private long extreme() {
    return pick(-1, -2, 0, Integer.MIN_VALUE, Integer.MAX_VALUE, Long.MIN_VALUE, Long.MAX_VALUE);
  }

  private long nudge(long value, String name) {
    return quirk(name, 60) ? pick(value - 1, value + 1, value + (1L << 32), extreme()) : value;
  }

  /** Changes, appends or removes bytes, mostly near the ends, where headers and trailers are. */
  private byte[] garble(byte[] data, String name) {
    if (quirk(name + " extended", 30)) {
      return Arrays.copyOf(data, data.length + 1 + random.nextInt(20));
    }
    if (quirk(name + " truncated", 30)) {
      return Arrays.copyOf(data, Math.max(0, data.length - 1 - random.nextInt(9)));
    }
    if (data.length > 0 && quirk(name + " mutated", 3)) {
      do {
        int index = random.nextInt((int) Math.min(data.length, pick(12, 80, data.length)));
        index = random.nextInt(3) == 0 ? data.length - 1 - index : index;
        data[index] ^= random.nextBoolean() ? 1 << random.nextInt(8) : random.nextInt(256);
      } while (random.nextInt(4) == 0);
    }
    return data;
  }

  private byte[] varint(long value, String name) {
    value = nudge(value, name);
    var out = new Out();
    long rest = value << 1 ^ value >> 63;
    boolean isPadded = quirk(name + " padded", 60);
    int padding = isPadded ? 1 + random.nextInt(10) : 0;
    for (; Long.compareUnsigned(rest, 0x80) >= 0 || padding-- > 0; rest >>>= 7) {
      out.write((int) rest | 0x80);
    }
    out.write((int) rest | (isPadded && random.nextBoolean() ? 1 << random.nextInt(7) : 0));
    return out.toByteArray();
  }

  private byte[] field(byte[] data, String name) {
    var out = new Out().add(varint(data == null ? -1 : data.length, name + " length"));
    return out.add(data == null ? new byte[0] : data).toByteArray();
  }

  /** Returns noise, runs and repetitions, so that a codec uses all its kinds of blocks. */
  private byte[] content(int maxBytes) {
    byte[] data = new byte[random.nextInt(maxBytes + 1)];
    int alphabet = (int) pick(2, 16, 60, 256);
    int longest = (int) pick(8, 40, 40, maxBytes);
    for (int index = 0; index < data.length; ) {
      int kind = random.nextInt(3);
      int distance = 1 + random.nextInt(index + 1);
      for (int end = Math.min(data.length, index + 1 + random.nextInt(longest)); index < end; index++) {
        if (kind == 0) {
          data[index] = (byte) random.nextInt(1 + random.nextInt(alphabet));
        } else if (kind == 1 && distance <= index) {
          data[index] = data[index - distance];
        }
      }
    }
    return data;
  }

  private byte[] record(int index) {
    var out = new Out().big(quirk("record attributes", 60) ? random.nextInt(256) : 0, 1);
    out.add(varint(random.nextInt(200), "timestamp delta")).add(varint(index, "offset delta"));
    out.add(field(random.nextBoolean() ? null : content(8), "key"));
    int maxBytes = random.nextInt(80) == 0 ? 300_000 : (int) pick(20, 300, 300, 3_000);
    out.add(field(random.nextInt(10) == 0 ? null : content(maxBytes), "value"));
    int headers = (int) pick(0, 0, 0, 1, 2);
    out.add(varint(headers, "header count"));
    for (int header = 0; header < headers; header++) {
      out.add(field(quirk("null header key", 60) ? null : "name".getBytes(), "header key"));
      out.add(field(random.nextBoolean() ? null : content(8), "header value"));
    }
    return field(quirk("record extended", 60) ? out.big(0, 1).toByteArray() : out.toByteArray(), "record");
  }

  private byte[] compress(byte[] body) throws IOException {
    var out = new Out();
    int split = quirk("two frames", 20) ? (int) pick(0, body.length / 2, body.length) : -1;
    if (split >= 0) {
      out.add(frame(Arrays.copyOf(body, split)));
      body = Arrays.copyOfRange(body, split, body.length);
    }
    if (quirk("empty frames", 100)) {
      byte[] empty = frame(new byte[0]);
      for (long count = pick(1, 2, 600_000 / (empty.length + 20)); count > 0; count--) {
        out.add(empty);
      }
    }
    out.add(skippableFrame()).add(frame(body)).add(skippableFrame());
    return garble(out.toByteArray(), "stream");
  }

  private byte[] skippableFrame() {
    var frame = new Out().little(0x184D2A50, 4).little(3, 4).big(0, 3);
    return codec >= 3 && quirk("skippable frame", 40) ? frame.toByteArray() : new byte[0];
  }

  private byte[] frame(byte[] data) throws IOException {
    return switch (codec) {
      case 1 -> gzip(data);
      case 2 -> snappy(data);
      case 3 -> lz4(data);
      default -> random.nextInt(5) == 0 ? zstdByHand(data) : zstd(data);
    };
  }

  private byte[] gzip(byte[] data) throws IOException {
    int flags = quirk("flags", 10) ? random.nextInt((int) pick(32, 256)) : 0;
    var out = new Out().big(0x1F8B08, 3).big(flags, 1).big(0, 6);
    if ((flags & 4) != 0) {
      out.little(3, 2).big(0, 3);
    }
    for (int text = Integer.bitCount(flags & 24); text > 0; text--) {
      out.add("n".repeat((int) pick(0, 5, 600, 70_000)).getBytes()).big(0, 1);
    }
    if ((flags & 2) != 0) {
      out.little(nudge(crc32(out.toByteArray()), "header checksum"), 2);
    }
    var deflater = new Deflater(random.nextInt(10), true);
    if (quirk("distance before the start", 20)) {
      deflater.setDictionary(new byte[1_000]);
    }
    try (var stream = new DeflaterOutputStream(out, deflater)) {
      stream.write(data);
    }
    deflater.end();
    return out.little(nudge(crc32(data), "checksum"), 4).little(nudge(data.length, "size"), 4).toByteArray();
  }

  private static long crc32(byte[] data) {
    var crc = new CRC32();
    crc.update(data);
    return crc.getValue();
  }

  private byte[] snappy(byte[] data) throws IOException {
    if (random.nextInt(3) == 0) {
      return snappyBlock(data);
    }
    var out = new Out().big(0x82534E4150505900L, 8);
    out.big(nudge(1, "version"), 4).big(nudge(1, "compatible version"), 4);
    for (byte[] part : blocks(data, (int) pick(200, 32_768, 1 << 20))) {
      byte[] block = snappyBlock(part);
      out.big(nudge(block.length, "block length"), 4).add(block);
    }
    return out.toByteArray();
  }

  private byte[] snappyBlock(byte[] data) throws IOException {
    byte[] block = Snappy.compress(data);
    if (!quirk("size padded", 30)) {
      return block;
    }
    var out = new Out();
    int index = 0;
    do {
      out.write(block[index] | 0x80);
    } while (block[index++] < 0);
    for (int padding = random.nextInt(9); padding > 0; padding--) {
      out.write(0x80);
    }
    return out.big(0, 1).add(Arrays.copyOfRange(block, index, block.length)).toByteArray();
  }

  private byte[][] blocks(byte[] data, int size) {
    byte[][] blocks = new byte[(data.length + size - 1) / size][];
    Arrays.setAll(blocks, n -> Arrays.copyOfRange(data, n * size, Math.min(data.length, (n + 1) * size)));
    if (!quirk("empty block", 20)) {
      return blocks;
    }
    byte[][] more = new byte[blocks.length + 1][0];
    int position = random.nextInt(more.length);
    for (int n = 0; n < blocks.length; n++) {
      more[n < position ? n : n + 1] = blocks[n];
    }
    return more;
  }

  private byte[] lz4(byte[] data) {
    var compressor = LZ4Factory.fastestInstance().fastCompressor();
    if (quirk("legacy frame", 40)) {
      byte[] block = compressor.compress(data);
      return new Out().little(0x184C2102, 4).little(block.length, 4).add(block).toByteArray();
    }
    int flags = (0x60 | random.nextInt(8) << 2) ^ (quirk("flags", 10) ? 1 << pick(0, 1, 5, 6, 7) : 0);
    var header = new Out().big(flags, 1);
    header.big(quirk("block size", 30) ? random.nextInt(256) : pick(4, 4, 4, 5, 7) << 4, 1);
    header.little(nudge(data.length, "content size"), (flags & 8) != 0 ? 8 : 0).big(0, flags % 2 * 4);
    var out = new Out().little(0x184D2204, 4).add(header.toByteArray());
    out.big(nudge(xxhash(header.toByteArray()) >> 8, "header checksum"), 1);
    boolean ignoresEndRules = quirk("match near the end", 6);
    for (byte[] part : blocks(data, quirk("large block", 30) ? 65_537 : (int) pick(200, 65_536))) {
      byte[] block = ignoresEndRules ? lz4Runs(part) : compressor.compress(part);
      boolean isRaw = block.length >= part.length && !quirk("expanded block", 4);
      block = isRaw ? part : garble(block, "block");
      out.little(block.length | (isRaw ? 1L << 31 : 0), 4).add(block);
      out.little(nudge(xxhash(block), "block checksum"), (flags & 16) != 0 ? 4 : 0);
    }
    out.little(quirk("end mark", 40) ? 1L << 31 : 0, 4);
    return out.little(nudge(xxhash(data), "checksum"), (flags & 4) != 0 ? 4 : 0).toByteArray();
  }

  private static int xxhash(byte[] data) {
    return XXHashFactory.safeInstance().hash32().hash(data, 0, data.length, 0);
  }

  /** Encodes each run as a match, without leaving the literals that must end an LZ4 block. */
  private byte[] lz4Runs(byte[] data) {
    var out = new Out();
    int limit = data.length - random.nextInt(8);
    int start = 0;
    for (int index = 1; index < limit; index++) {
      int end = index;
      while (end < limit && data[end] == data[index - 1]) {
        end++;
      }
      if (end - index >= 4) {
        out.write(Math.min(index - start, 15) << 4 | Math.min(end - index - 4, 15));
        out.lz4Length(index - start).add(Arrays.copyOfRange(data, start, index));
        out.little(1, 2).lz4Length(end - index - 4);
        start = index = end;
      }
    }
    out.write(Math.min(data.length - start, 15) << 4);
    return out.lz4Length(data.length - start).add(Arrays.copyOfRange(data, start, data.length)).toByteArray();
  }

  private byte[] zstd(byte[] data) {
    try (var context = new ZstdCompressCtx()) {
      boolean hasSize = random.nextBoolean();
      context.setLevel((int) pick(-5, 1, 3, 9)).setChecksum(random.nextInt(4) == 0);
      if (quirk("dictionary", 40)) {
        context.loadDict(new byte[1_000]);
      }
      byte[] frame = context.setContentSize(hasSize).compress(data);
      if (!hasSize && quirk("window", 8)) {
        frame[5] = (byte) random.nextInt((int) pick(64, 160));
      }
      return frame;
    }
  }

  /** Builds a frame of raw and run-length encoded blocks. */
  private byte[] zstdByHand(byte[] data) {
    int flags = (int) pick(0, 0x80, 0xA0, 0xC0) | (quirk("flags", 8) ? 1 << random.nextInt(5) : 0);
    var out = new Out().little(0xFD2FB528L, 4).big(flags, 1);
    out.big(quirk("window", 8) ? random.nextInt(160) : 56, (flags & 0x20) == 0 ? 1 : 0);
    out.big(0, flags & 3).little(nudge(data.length, "content size"), flags < 0x80 ? 0 : 1 << (flags >> 6));
    for (byte[] part : blocks(data, quirk("large block", 8) ? 1 << 20 : (int) pick(200, 131_072))) {
      boolean isRun = part.length > 0 && Arrays.equals(part, new byte[part.length]);
      out.little(part.length << 3 | (isRun ? 2 : 0), 3).add(isRun ? new byte[1] : part);
    }
    return out.little(1, 3).big(0, flags & 4).toByteArray();
  }

  private static final class Out extends ByteArrayOutputStream {
    Out add(byte[] data) {
      writeBytes(data);
      return this;
    }

    Out big(long value, int bytes) {
      write(ByteBuffer.allocate(8).putLong(value).array(), 8 - bytes, bytes);
      return this;
    }

    Out little(long value, int bytes) {
      write(ByteBuffer.allocate(8).order(ByteOrder.LITTLE_ENDIAN).putLong(value).array(), 0, bytes);
      return this;
    }

    /** Writes the part of a length that does not fit into the token of an LZ4 sequence. */
    Out lz4Length(int length) {
      for (int rest = length - 15; rest >= 0; rest -= 255) {
        write(Math.min(rest, 255));
      }
      return this;
    }
  }
}
