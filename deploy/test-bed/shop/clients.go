package main

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/redis/go-redis/v9"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	pb "google.golang.org/grpc/health/grpc_health_v1"
)

// A client makes one call, and returns the response. It keeps its connections, with the defaults of its library.
type client func(context.Context) (string, error)

func (call client) withTimeout() (string, error) {
	limited, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	defer cancel()
	return call(limited)
}

func newClient(address string) (client, error) {
	parsed, err := url.Parse(address)
	if err != nil {
		return nil, err
	}
	switch parsed.Scheme {
	case "http":
		return httpClient(address), nil
	case "grpc":
		return grpcClient(parsed.Host)
	case "redis":
		return redisClient(parsed.Host), nil
	case "greeting":
		return greetingClient(parsed.Host), nil
	}
	return nil, fmt.Errorf("%q has an unknown scheme", address)
}

// httpClient sends POST requests, which neither Go nor a proxy may repeat.
func httpClient(address string) client {
	return func(ctx context.Context) (string, error) {
		request, err := http.NewRequestWithContext(ctx, http.MethodPost, address, strings.NewReader("item=1"))
		if err != nil {
			return "", err
		}
		response, err := http.DefaultClient.Do(request)
		if err != nil {
			return "", err
		}
		defer response.Body.Close()
		body, err := io.ReadAll(response.Body)
		text := strings.TrimSpace(string(body))
		if err == nil && response.StatusCode != http.StatusOK {
			err = fmt.Errorf("%s: status %d: %s", address, response.StatusCode, text)
		}
		return text, err
	}
}

func grpcClient(address string) (client, error) {
	connection, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	return func(ctx context.Context) (string, error) {
		response, err := pb.NewHealthClient(connection).Check(ctx, &pb.HealthCheckRequest{Service: grpcService})
		return response.GetStatus().String(), err
	}, err
}

func redisClient(address string) client {
	pool := redis.NewClient(&redis.Options{Addr: address})
	return func(ctx context.Context) (string, error) {
		count, err := pool.Incr(ctx, "items").Result()
		return fmt.Sprint(count), err
	}
}

// greetingClient opens a connection for each call. The server speaks first, as in SMTP, so an HTTP proxy would break the call.
func greetingClient(address string) client {
	return func(ctx context.Context) (string, error) {
		connection, err := new(net.Dialer).DialContext(ctx, "tcp", address)
		if err != nil {
			return "", err
		}
		defer connection.Close()
		defer context.AfterFunc(ctx, func() { connection.Close() })()
		line, err := bufio.NewReader(connection).ReadString('\n')
		if err == nil && !strings.HasPrefix(line, "220 ") {
			err = fmt.Errorf("%q is no greeting", line)
		}
		return strings.TrimSpace(line), err
	}
}
