package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"os/signal"
	"sync"
	"syscall"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health"
	pb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
)

const (
	// A server serves for this long after SIGTERM, until Kubernetes has removed it from its Services.
	shutdownDelay = 6 * time.Second
	// While this file exists, each POST gets status 500. The Pod stays ready.
	outageFile = "/tmp/outage"
	// The service that gRPC clients ask about. Kubernetes' probes name none.
	grpcService = "shop"
)

// misbehave fails or delays a call, if the server is a bad release.
func misbehave() error {
	switch os.Getenv("RELEASE") {
	case "failing":
		return errors.New("the bad release has failed")
	case "slow":
		time.Sleep(time.Second)
	}
	return nil
}

// A healthServer passes its probes even if it is a bad release.
type healthServer struct{ *health.Server }

func (s healthServer) Check(ctx context.Context, request *pb.HealthCheckRequest) (*pb.HealthCheckResponse, error) {
	if request.Service == grpcService {
		if err := misbehave(); err != nil {
			return nil, status.Error(codes.Internal, err.Error())
		}
	}
	return s.Server.Check(ctx, &pb.HealthCheckRequest{})
}

// stopAfterSigterm waits for SIGTERM and the shutdown delay, and then runs all functions at once.
func stopAfterSigterm(stops ...func()) {
	terminated, cancel := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer cancel()
	<-terminated.Done()
	time.Sleep(shutdownDelay)
	var group sync.WaitGroup
	for _, stop := range stops {
		group.Go(stop)
	}
	group.Wait()
}

// exitIfFailed ends the program if a server has ended without being stopped.
func exitIfFailed(err error) {
	if err != nil && !errors.Is(err, http.ErrServerClosed) && !errors.Is(err, net.ErrClosed) {
		log.Fatal(err)
	}
}

func serve(routes []string) error {
	clients, err := namedClients(routes)
	if err != nil {
		return err
	}
	host, _ := os.Hostname()
	clients[""] = func(context.Context) (string, error) { return host, nil }
	http.HandleFunc("GET /healthz", func(http.ResponseWriter, *http.Request) {})
	// Like Prometheus' own library, it answers every method.
	http.HandleFunc("/metrics", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintln(w, "shop_up 1") })
	for name, call := range clients {
		pattern := "POST /" + name
		if name == "" {
			pattern += "{$}"
		}
		http.HandleFunc(pattern, func(w http.ResponseWriter, r *http.Request) {
			io.Copy(io.Discard, r.Body)
			if _, err := os.Stat(outageFile); err == nil {
				http.Error(w, "outage", http.StatusInternalServerError)
			} else if err := misbehave(); err != nil {
				http.Error(w, err.Error(), http.StatusInternalServerError)
			} else if response, err := call(r.Context()); err != nil {
				http.Error(w, host+": "+err.Error(), http.StatusBadGateway)
			} else {
				fmt.Fprintln(w, response)
			}
		})
	}
	grpcListener, err := net.Listen("tcp", ":9000")
	if err != nil {
		return err
	}
	greetings, err := net.Listen("tcp", ":7000")
	if err != nil {
		return err
	}
	handler, err := traced(http.DefaultServeMux)
	if err != nil {
		return err
	}
	httpServer, grpcServer := &http.Server{Addr: ":" + cmp.Or(os.Getenv("PORT"), "8080"), Handler: handler}, grpc.NewServer()
	pb.RegisterHealthServer(grpcServer, healthServer{health.NewServer()})
	go func() { exitIfFailed(httpServer.ListenAndServe()) }()
	go func() { exitIfFailed(http.ListenAndServe(":9102", handler)) }()
	go func() { exitIfFailed(grpcServer.Serve(grpcListener)) }()
	go func() { exitIfFailed(greet(greetings, host)) }()
	stopAfterSigterm(func() { httpServer.Shutdown(context.Background()) }, grpcServer.GracefulStop, func() { greetings.Close() })
	return nil
}

func greet(listener net.Listener, host string) error {
	for {
		connection, err := listener.Accept()
		if err != nil {
			return err
		}
		fmt.Fprintf(connection, "220 %s\r\n", host)
		connection.Close()
	}
}

// webhook admits every object, with a warning that shows that the API server has called it.
func webhook(files []string) error {
	if len(files) != 2 {
		return errors.New("usage: shop webhook CERT KEY")
	}
	http.HandleFunc("GET /healthz", func(http.ResponseWriter, *http.Request) {})
	http.HandleFunc("POST /validate", func(w http.ResponseWriter, r *http.Request) {
		var review struct{ Request struct{ UID string } }
		if err := json.NewDecoder(r.Body).Decode(&review); err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		response := map[string]any{"uid": review.Request.UID, "allowed": true, "warnings": []string{"the webhook has checked it"}}
		json.NewEncoder(w).Encode(map[string]any{"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response})
	})
	server := &http.Server{Addr: ":8443"}
	go func() { exitIfFailed(server.ListenAndServeTLS(files[0], files[1])) }()
	stopAfterSigterm(func() { server.Shutdown(context.Background()) })
	return nil
}
