// A gRPC server and its clients, with the default settings of grpc-go. The server has only the standard health service.
//
//	grpc serve :PORT        changes its health status five times a second
//	grpc call HOST:PORT     resolves the name, connects and makes one call, within 5 s
//	grpc watch HOST:PORT    prints each message of one stream, until the stream ends
package main

import (
	"context"
	"fmt"
	"log"
	"net"
	"os"
	"time"

	"google.golang.org/grpc"
	_ "google.golang.org/grpc/balancer/grpclb" // As in Google Cloud's clients. The resolver then also asks for SRV records.
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	pb "google.golang.org/grpc/health/grpc_health_v1"
)

const service = "orders"

func main() {
	commands := map[string]func(string) error{"serve": serve, "call": call, "watch": watch}
	if len(os.Args) != 3 || commands[os.Args[1]] == nil {
		log.Fatal("usage: grpc serve|call|watch ADDRESS")
	}
	if err := commands[os.Args[1]](os.Args[2]); err != nil {
		log.Fatal(err)
	}
}

func serve(address string) error {
	listener, err := net.Listen("tcp", address)
	if err != nil {
		return err
	}
	server, status := grpc.NewServer(), health.NewServer()
	pb.RegisterHealthServer(server, status)
	go func() {
		for turn := 0; ; turn++ {
			status.SetServingStatus(service, pb.HealthCheckResponse_ServingStatus(turn%2+1))
			time.Sleep(200 * time.Millisecond)
		}
	}()
	return server.Serve(listener)
}

func connect(address string) (pb.HealthClient, error) {
	connection, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	return pb.NewHealthClient(connection), err
}

func call(address string) error {
	client, err := connect(address)
	if err != nil {
		return err
	}
	limited, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	_, err = client.Check(limited, &pb.HealthCheckRequest{})
	return err
}

func watch(address string) error {
	client, err := connect(address)
	if err != nil {
		return err
	}
	stream, err := client.Watch(context.Background(), &pb.HealthCheckRequest{Service: service})
	if err != nil {
		return err
	}
	for {
		message, err := stream.Recv()
		if err != nil {
			return err
		}
		fmt.Println(message.Status)
	}
}
