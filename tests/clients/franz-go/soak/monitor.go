package main

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"sync"
	"syscall"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	. "straum/tests/clients/records"
)

const batchHeaderBytes = 61

// The limits from docs/concepts/deployment-modes.md. Disk usage may also include twice a week's data.
const maxDiskBytes, maxMemoryBytes = 500_000_000, 250_000_000

// received holds the size of the produced record batches, by the hour of their timestamps.
type received struct {
	sync.Mutex
	bytes map[int64]int64
}

// batchCounter is a client hook that adds the batches of one hour to received.
type batchCounter struct {
	*received
	hour time.Time
}

func (r batchCounter) OnProduceBatchWritten(_ kgo.BrokerMetadata, _ string, _ int32, batch kgo.ProduceBatchMetrics) {
	r.Lock()
	defer r.Unlock()
	r.bytes[r.hour.Unix()] += int64(batch.CompressedBytes + batchHeaderBytes)
}

// since returns the size of the batches with timestamps at or after start.
func (r *received) since(start time.Time) (sum int64) {
	r.Lock()
	defer r.Unlock()
	for hour, bytes := range r.bytes {
		if hour >= start.Unix() {
			sum += bytes
		}
	}
	return sum
}

// diskBytes returns the disk space allocated to the files in a directory.
func diskBytes(dir string) (sum int64) {
	filepath.WalkDir(dir, func(_ string, entry fs.DirEntry, _ error) error {
		if info, err := entry.Info(); err == nil { // The file may have just been deleted.
			sum += info.Sys().(*syscall.Stat_t).Blocks * 512
		}
		return nil
	})
	return sum
}

// memoryBytes returns the resident memory of a process.
func memoryBytes(pid string) int64 {
	statm, err := os.ReadFile("/proc/" + pid + "/statm")
	Must(err)
	var all, resident int64
	_, err = fmt.Sscan(string(statm), &all, &resident)
	Must(err)
	return resident * int64(os.Getpagesize())
}

// peakUsage holds the highest observed values, in bytes.
type peakUsage struct{ week, disk, memory int64 }

// monitor prints the peak usage of each simulated day until end fires. It reports whether usage
// stayed within the limits.
func monitor(clock clock, received *received, end <-chan time.Time) bool {
	pid, dir := os.Args[2], os.Args[3]
	withinLimits := true
	fmt.Println("day   received in 7 days       disk     memory   (peak, in MB)")
	for day, running := 1, true; running; day++ {
		var peak peakUsage
		for running && clock.now().Sub(clock.start) < time.Duration(day)*24*time.Hour {
			select {
			case <-end:
				running = false
			case <-time.After(2 * time.Second):
			}
			peak.week = max(peak.week, received.since(clock.now().Add(-week)))
			peak.disk, peak.memory = max(peak.disk, diskBytes(dir)), max(peak.memory, memoryBytes(pid))
		}
		fmt.Printf("%3d %20d %10d %10d\n", day, peak.week/1e6, peak.disk/1e6, peak.memory/1e6)
		withinLimits = withinLimits && peak.disk <= peak.week*2+maxDiskBytes && peak.memory <= maxMemoryBytes
	}
	return withinLimits
}
