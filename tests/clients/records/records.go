// Package records defines the numbered records that every client produces and verifies.
// tests/README.md specifies them.
package records

import (
	"bufio"
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log"
	"os"
	"reflect"
	"runtime/debug"
	"strconv"
	"time"
)

// Partitions is the partition count of each topic.
const Partitions = 3

// Record is a record that a client produces and must read back.
type Record struct {
	Partition         int32
	Offset, Timestamp int64
	Key, Value        []byte
	Codec             string // The value of its only header, or empty if it has none.
}

// Records is the full set of records, divided equally among the codecs.
type Records struct {
	Count, Share int
	codecs       []string
	start        int64
	seen         [Partitions]int
}

// Arguments parses BOOTSTRAP TOPIC COUNT, and prints the version of the client's module.
func Arguments(module string, codecs []string) (bootstrap, topic string, records *Records) {
	log.SetFlags(0)
	info, _ := debug.ReadBuildInfo()
	for _, dependency := range info.Deps {
		if dependency.Path == module {
			fmt.Println(dependency.Version)
		}
	}
	count, err := strconv.Atoi(os.Args[3])
	Must(err)
	share := count / len(codecs)
	count = share * len(codecs)
	start := time.Now().UnixMilli() - int64(count)
	return os.Args[1], os.Args[2], &Records{Count: count, Share: share, codecs: codecs, start: start}
}

// Get returns record n.
func (r *Records) Get(n int) Record {
	record := Record{
		Partition: int32(n % Partitions),
		Offset:    int64(n / Partitions),
		Timestamp: r.start + int64(n),
		Value:     value(n),
	}
	if n%2 == 0 {
		record.Key = strconv.AppendInt(nil, int64(n), 10)
	}
	if codec := r.codecs[n/r.Share]; codec != "none" {
		record.Codec = codec
	}
	return record
}

// End returns the offset after the partition's last record.
func (r *Records) End(partition int) int64 {
	return int64((r.Count - partition + Partitions - 1) / Partitions)
}

// Rewind resets the read position of every partition.
func (r *Records) Rewind() {
	r.seen = [Partitions]int{}
}

// Check verifies that a consumed record is the next one expected in its partition.
func (r *Records) Check(actual Record) {
	expected := r.Get(r.seen[actual.Partition]*Partitions + int(actual.Partition))
	if !reflect.DeepEqual(actual, expected) {
		log.Fatalf("FAILED:\ngot      %.300q\nexpected %.300q", fmt.Sprint(actual), fmt.Sprint(expected))
	}
	r.seen[actual.Partition]++
}

// AllRead reports whether every record has been checked.
func (r *Records) AllRead() bool {
	return r.seen[0]+r.seen[1]+r.seen[2] == r.Count
}

func value(n int) []byte {
	size := 100
	switch {
	case n%10 == 4:
		return nil
	case n%10 == 7:
		return []byte{}
	case n%1000 == 500:
		size = 100_000
	case n%100 == 50:
		size = 10_000
	case n%10 == 5:
		size = 1_000
	}
	text := []byte(strconv.Itoa(n) + " ")
	return bytes.Repeat(text, size/len(text)+1)[:size]
}

// Show prints a record in the format of the read drivers, and reports whether more follow.
func Show(offset int64, time time.Time, key, value []byte, header string) bool {
	text := func(field []byte) string {
		if field == nil {
			return "NULL"
		}
		return string(field)
	}
	fmt.Printf("%d|%d|%s|%s|%s\n", offset, time.UnixMilli(), text(key), text(value), header)
	return string(key) != "end"
}

// ReadBacklog yields the key and the value of each line on the stdin of a backlog driver.
func ReadBacklog(yield func(key, value []byte) bool) {
	lines := bufio.NewScanner(os.Stdin)
	for lines.Scan() {
		key, value, _ := bytes.Cut(bytes.Clone(lines.Bytes()), []byte(" "))
		if !yield(key, value) {
			return
		}
	}
	Must(lines.Err())
}

// ShowBacklog prints a record in the format of the backlog drivers.
func ShowBacklog(partition int32, key, value []byte) {
	fmt.Printf("%d %s %s\n", partition, key, value)
}

// IntArgument parses the command-line argument at an index.
func IntArgument(index int) int {
	number, err := strconv.Atoi(os.Args[index])
	Must(err)
	return number
}

// Must exits if err is not nil.
func Must(err error) {
	if err != nil {
		log.Fatal("FAILED: ", err)
	}
}

// Expect exits unless actual equals expected.
func Expect[T comparable](label string, actual, expected T) {
	if actual != expected {
		log.Fatalf("FAILED: %s: expected %v, got %v", label, expected, actual)
	}
}

// Eventually waits up to 10 s for a change that the broker may apply after it has responded.
func Eventually(label string, condition func() bool) {
	for range 100 {
		if condition() {
			return
		}
		time.Sleep(100 * time.Millisecond)
	}
	log.Fatalf("FAILED: timed out after 10 s waiting until %s", label)
}

// TLS returns a configuration with the CA and the client certificate from
// tests/security/certificates.
func TLS(files string) *tls.Config {
	authority, err := os.ReadFile(files + "/ca.pem")
	Must(err)
	client, err := tls.LoadX509KeyPair(files+"/client.pem", files+"/client.key")
	Must(err)
	pool := x509.NewCertPool()
	pool.AppendCertsFromPEM(authority)
	return &tls.Config{RootCAs: pool, Certificates: []tls.Certificate{client}}
}
