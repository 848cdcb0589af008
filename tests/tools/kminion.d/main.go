// Sends the requests that kminion sends for its metrics. Arguments: BOOTSTRAP TOPIC GROUP.
// Prints the topic's record count, the group's lag, and the topic's cleanup.policy.
package main

import (
	"context"
	"fmt"
	"os"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	. "straum/tests/clients/records"
)

func main() {
	bootstrap, topic, group := os.Args[1], os.Args[2], os.Args[3]
	client, err := kgo.NewClient(kgo.SeedBrokers(bootstrap))
	Must(err)
	admin, ctx := kadm.NewClient(client), context.Background()

	_, err = admin.ApiVersions(ctx)
	Must(err)
	_, err = admin.Metadata(ctx)
	Must(err)
	earliest, err := admin.ListStartOffsets(ctx)
	Must(err)
	latest, err := admin.ListEndOffsets(ctx)
	Must(err)
	groups, err := admin.ListGroups(ctx)
	Must(err)
	described, err := admin.DescribeGroups(ctx, groups.Groups()...)
	Must(err)
	Expect("the group's state", described[group].State, "Empty")
	committed, err := admin.FetchOffsets(ctx, group)
	Must(err)
	configs, err := admin.DescribeTopicConfigs(ctx, topic)
	Must(err)
	directories, err := admin.DescribeAllLogDirs(ctx, nil)
	Must(err)

	records, lag, size := int64(0), int64(0), int64(0)
	for partition, end := range latest[topic] {
		records += end.Offset - earliest[topic][partition].Offset
		position, _ := committed.Lookup(topic, partition)
		lag += end.Offset - position.At
	}
	directories.Each(func(dir kadm.DescribedLogDir) { size += dir.Size() })
	Expect("the size is known", size > 0, true)
	for _, config := range configs[0].Configs {
		if config.Key == "cleanup.policy" {
			fmt.Println(records, lag, config.MaybeValue())
		}
	}
}
