// A program that uses etcd's Go client. See program.py for its arguments, input and output.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
)

func main() {
	client, err := clientv3.New(clientv3.Config{
		Endpoints:        strings.Split(os.Args[1], ","),
		Username:         os.Args[2],
		Password:         os.Args[3],
		RejectOldCluster: true,
	})
	check(err)
	response, err := client.Get(context.Background(), "app/watched")
	check(err)
	fmt.Println("ready")
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		switch input.Text() {
		case "watch":
			go watch(client, response.Header.Revision+1)
		case "lease":
			go holdLease(client)
		}
	}
}

func watch(client *clientv3.Client, revision int64) {
	for response := range client.Watch(context.Background(), "app/watched", clientv3.WithRev(revision)) {
		if response.Err() != nil {
			log.Println(response.Err())
		}
		for _, event := range response.Events {
			fmt.Println("event", string(event.Kv.Value))
		}
	}
	fmt.Println("ended")
}

func holdLease(client *clientv3.Client) {
	lease, err := client.Grant(context.Background(), 30)
	check(err)
	_, err = client.Put(context.Background(), "app/leased", "", clientv3.WithLease(lease.ID))
	check(err)
	renewals, err := client.KeepAlive(context.Background(), lease.ID)
	check(err)
	for range renewals {
		fmt.Println("renewed")
	}
	fmt.Println("ended")
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
