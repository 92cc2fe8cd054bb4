package main

import (
	"bytes"
	"fmt"
	"net"
	"net/url"
	"os"
	"strconv"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// plain is a codec whose messages are plain bytes.
type plain struct{}

func (plain) Name() string                        { return "proto" }
func (plain) Marshal(message any) ([]byte, error) { return message.([]byte), nil }
func (plain) Unmarshal(data []byte, message any) error {
	*message.(*[]byte) = bytes.Clone(data)
	return nil
}

// messages reads and writes the messages of a stream as one body.
type messages struct {
	stream interface {
		SendMsg(any) error
		RecvMsg(any) error
	}
}

func (m messages) Write(data []byte) (int, error) { return len(data), m.stream.SendMsg(data) }
func (m messages) Read(buffer []byte) (int, error) {
	var message []byte
	err := m.stream.RecvMsg(&message)
	return copy(buffer, message), err
}

// channels has the connections that the calls of a round share.
var channels sync.Map

func callGRPC(target *url.URL, s script) (string, error) {
	fresh, err := grpc.NewClient("passthrough:///"+target.Host, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return "", err
	}
	channel, isKnown := channels.LoadOrStore(target.Host+" "+s.Get("round"), fresh)
	if isKnown {
		fresh.Close()
	}
	ctx, cancel := s.context()
	defer cancel()
	ctx = metadata.AppendToOutgoingContext(ctx, "script", target.RawQuery)
	both := &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}
	stream, err := channel.(*grpc.ClientConn).NewStream(ctx, both, "/differential.Exchange/Run", grpc.ForceCodec(plain{}))
	if err != nil {
		return "", err
	}
	go func() {
		if s.write(messages{stream}, s.number("up"), "clientWrite") == nil {
			stream.CloseSend()
		}
	}()
	body, err := s.digest(messages{stream}, "clientRead")
	if int(status.Code(err)) != s.number("status") {
		return "", fmt.Errorf("status %d: %v", status.Code(err), err)
	}
	return fmt.Sprint(s.Get("status"), " ", body, " ", append(stream.Trailer()["x-sum"], "-")[0], " -"), nil
}

func serveGRPC(listener net.Listener) error {
	streams, err := strconv.Atoi(os.Args[3])
	if err != nil {
		return err
	}
	run := func(_ any, stream grpc.ServerStream) error {
		s := parse(metadata.ValueFromIncomingContext(stream.Context(), "script")[0])
		if s.number("early") == 1 {
			s.report("unread")
		} else {
			s.receive(messages{stream})
		}
		if err := s.respond(messages{stream}); err != nil {
			return err
		}
		if s.number("trailer") == 1 {
			stream.SetTrailer(metadata.Pairs("x-sum", "1"))
		}
		return status.Error(codes.Code(s.number("status")), "")
	}
	return grpc.NewServer(grpc.MaxConcurrentStreams(uint32(streams)), grpc.ForceServerCodec(plain{}), grpc.UnknownServiceHandler(run)).Serve(listener)
}
