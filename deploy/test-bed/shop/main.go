// The programs of an ordinary application, which knows nothing of a mesh. `make test-first-hour` runs them.
//
//	shop serve [NAME=URL...]    serves HTTP at PORT or 8080 and at 9102, gRPC at 9000, and greetings at 7000. A request for /NAME calls the URL
//	shop webhook CERT KEY       serves a validating admission webhook at 8443
//	shop call URL...            calls each URL once
//	shop visit NAME=URL...      keeps calling each URL, and serves the results at 8080
//
// A URL has the scheme http, grpc, redis or greeting. With RELEASE=failing or RELEASE=slow, a server is a bad release. With
// OTEL_EXPORTER_OTLP_ENDPOINT, it traces its HTTP requests.
package main

import (
	"fmt"
	"log"
	"os"
	"strings"
)

func main() {
	commands := map[string]func([]string) error{"serve": serve, "webhook": webhook, "call": callOnce, "visit": visit}
	if len(os.Args) < 2 || commands[os.Args[1]] == nil {
		log.Fatal("usage: shop serve|webhook|call|visit ARGUMENT...")
	}
	if err := commands[os.Args[1]](os.Args[2:]); err != nil {
		log.Fatal(err)
	}
}

// namedClients returns a client for each argument NAME=URL.
func namedClients(arguments []string) (map[string]client, error) {
	clients := map[string]client{}
	for _, argument := range arguments {
		name, address, _ := strings.Cut(argument, "=")
		call, err := newClient(address)
		if err != nil {
			return nil, err
		}
		clients[name] = call
	}
	return clients, nil
}

func callOnce(addresses []string) error {
	for _, address := range addresses {
		call, err := newClient(address)
		if err != nil {
			return err
		}
		response, err := call.withTimeout()
		if err != nil {
			return fmt.Errorf("the call of %s failed: %w", address, err)
		}
		fmt.Println(address, response)
	}
	return nil
}
