// Starts an image as `confluentinc/confluent-local`, prints its address, and stops it when stdin closes.
package main

import (
	"context"
	"fmt"
	"io"
	"os"
	"runtime/debug"

	"github.com/testcontainers/testcontainers-go/modules/kafka"
)

func main() {
	ctx := context.Background()
	container, err := kafka.Run(ctx, os.Args[1])
	if err != nil {
		panic(err)
	}
	defer container.Terminate(ctx)
	brokers, err := container.Brokers(ctx)
	if err != nil {
		panic(err)
	}
	info, _ := debug.ReadBuildInfo()
	for _, module := range info.Deps {
		if module.Path == "github.com/testcontainers/testcontainers-go/modules/kafka" {
			fmt.Println(module.Version, brokers[0])
		}
	}
	io.Copy(io.Discard, os.Stdin)
}
