// Load on an etcd member over clientv3, for `python -m benchmarks raft`.
//
//	etcd_load put|get ENDPOINT OUTSTANDING SECONDS WARM_SECONDS
//	    a closed loop of callers; prints one JSON object
//	etcd_load probe ENDPOINT,ENDPOINT
//	    for each line on standard input, writes at both endpoints until one write
//	    is acknowledged, and prints a line
//
// Keys, values and connections are those of the other side of the comparison: 100-byte
// values under 10,000 keys; a connection for every 32 callers, at least one, at most 16.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"math/rand"
	"os"
	"sort"
	"strconv"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/clientv3"
)

const keys = 10000

var value = strings.Repeat("x", 100)

func dial(endpoint string) *clientv3.Client {
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{endpoint}, DialTimeout: 10 * time.Second})
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	return client
}

func number(text string) float64 {
	found, err := strconv.ParseFloat(text, 64)
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(2)
	}
	return found
}

func load(read bool, endpoint string, outstanding int, seconds, warm float64) {
	connections := make([]*clientv3.Client, 1+min(15, (outstanding-1)/32))
	for i := range connections {
		connections[i] = dial(endpoint)
		if _, err := connections[i].Put(context.Background(), "k00000000", value); err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
	}
	start := time.Now().Add(time.Duration(warm * float64(time.Second)))
	end := start.Add(time.Duration(seconds * float64(time.Second)))
	taken := make([][]float64, outstanding)
	failed := make([]int, outstanding)
	var callers sync.WaitGroup
	for i := 0; i < outstanding; i++ {
		callers.Add(1)
		go func(i int) {
			defer callers.Done()
			client, rng := connections[i%len(connections)], rand.New(rand.NewSource(int64(i)))
			for begun := time.Now(); begun.Before(end); begun = time.Now() {
				var err error
				key := fmt.Sprintf("k%08d", rng.Intn(keys))
				if read {
					_, err = client.Get(context.Background(), key)
				} else {
					_, err = client.Put(context.Background(), key, value)
				}
				if err != nil {
					failed[i]++
				} else if begun.After(start) {
					taken[i] = append(taken[i], time.Since(begun).Seconds()*1e3)
				}
			}
		}(i)
	}
	callers.Wait()
	var all []float64
	failures := 0
	for i := range taken {
		all = append(all, taken[i]...)
		failures += failed[i]
	}
	sort.Float64s(all)
	if len(all) == 0 {
		fmt.Fprintln(os.Stderr, "nothing was answered")
		os.Exit(1)
	}
	json.NewEncoder(os.Stdout).Encode(map[string]interface{}{
		"done": len(all), "failed": failures, "per_s": float64(len(all)) / seconds,
		"p50_ms": all[len(all)/2], "p99_ms": all[len(all)*99/100],
	})
}

func min(a, b int) int {
	if a < b {
		return a
	}
	return b
}

func probe(endpoints []string) {
	var clients []*clientv3.Client
	for _, endpoint := range endpoints {
		clients = append(clients, dial(endpoint))
	}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		done := make(chan bool, 1)
		ctx, stop := context.WithCancel(context.Background())
		every := time.NewTicker(5 * time.Millisecond)
		for acknowledged := false; !acknowledged; {
			for _, client := range clients {
				go func(client *clientv3.Client) {
					if _, err := client.Put(ctx, "probe", value); err == nil {
						select {
						case done <- true:
						default:
						}
					}
				}(client)
			}
			select {
			case acknowledged = <-done:
			case <-every.C:
			}
		}
		fmt.Println("acknowledged")
		every.Stop()
		stop()
	}
}

func main() {
	switch {
	case len(os.Args) == 6 && (os.Args[1] == "put" || os.Args[1] == "get"):
		load(os.Args[1] == "get", os.Args[2], int(number(os.Args[3])), number(os.Args[4]), number(os.Args[5]))
	case len(os.Args) == 3 && os.Args[1] == "probe":
		probe(strings.Split(os.Args[2], ","))
	default:
		fmt.Fprintln(os.Stderr, "usage: see the source")
		os.Exit(2)
	}
}
