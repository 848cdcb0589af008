// Runs 2,000 members in 20 groups, half of them with each group protocol. Fails if a member loses
// its session. Arguments: BOOTSTRAP[,BOOTSTRAP ...] TOPIC SECONDS.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	. "straum/tests/clients/records"
)

const groups, members = 20, 100 // members is per group.

// errors receives each error that ends a member's session.
var errors = make(chan string, groups*members)

type hook struct{ member string }

func (h hook) OnGroupManageError(err error) {
	select {
	case errors <- fmt.Sprint(h.member, ": ", err):
	default:
	}
}

func main() {
	bootstrap, topic := strings.Split(os.Args[1], ","), os.Args[2]
	duration, err := time.ParseDuration(os.Args[3] + "s")
	Must(err)
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	var assigned atomic.Int32
	for group := range groups {
		for member := range members {
			first := true
			options := []kgo.Opt{
				kgo.SeedBrokers(bootstrap...), kgo.ConsumeTopics(topic), kgo.AllowAutoTopicCreation(),
				kgo.ConsumerGroup(fmt.Sprint("sessions-", group)),
				kgo.WithHooks(hook{fmt.Sprintf("member %d of group %d", member, group)}),
				kgo.OnPartitionsAssigned(func(_ context.Context, _ *kgo.Client, partitions map[string][]int32) {
					if first && len(partitions[topic]) > 0 {
						first = false
						assigned.Add(1)
					}
				}),
			}
			if group%2 == 0 {
				options = append(options, kgo.ServerSideBalancer(), kgo.Balancers(kgo.StickyBalancer()))
			}
			client, err := kgo.NewClient(options...)
			Must(err)
			go func() {
				for ctx.Err() == nil {
					client.PollFetches(ctx)
				}
			}()
		}
		time.Sleep(time.Second) // Stagger the groups' startup.
	}
	end := time.After(duration)
	for lost := 0; ; {
		select {
		case message := <-errors:
			log.Print(message)
			lost++
		case <-end:
			fmt.Printf("%d members, %d had partitions, %d sessions lost in %v\n", groups*members, assigned.Load(), lost, duration)
			if lost > 0 || assigned.Load() < groups*members {
				os.Exit(1)
			}
			return
		}
	}
}
