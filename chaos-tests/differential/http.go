package main

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
)

func callHTTP(target *url.URL, s script) (string, error) {
	ctx, cancel := s.context()
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, target.String(), nil)
	if err != nil {
		return "", err
	}
	request.Close = s.number("close") == 1
	if up := s.number("up"); up >= 0 {
		reader, writer := io.Pipe()
		go func() { writer.CloseWithError(s.write(writer, up, "clientWrite")) }()
		request.Method, request.Body = http.MethodPost, reader
		if s.number("chunked") != 1 {
			request.ContentLength = int64(up)
		}
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	body, err := s.digest(response.Body, "clientRead")
	return fmt.Sprint(response.StatusCode, " ", body, " ", orDash(response.Trailer.Get("x-sum")), " -"), err
}

func (s script) context() (context.Context, context.CancelFunc) {
	if s.number("cancel") >= 0 {
		return context.WithTimeout(context.Background(), s.duration("cancel"))
	}
	return context.WithCancel(context.Background())
}

func serveHTTP(listener net.Listener) error {
	return http.Serve(listener, http.HandlerFunc(func(response http.ResponseWriter, request *http.Request) {
		s, control := parse(request.URL.RawQuery), http.NewResponseController(response)
		if s.number("readsOn") == 1 {
			control.EnableFullDuplex()
			defer s.receive(request.Body)
			defer control.Flush()
		} else if s.number("early") == 1 {
			s.report("unread")
		} else {
			s.receive(request.Body)
		}
		switch s.Get("framing") {
		case "length":
			response.Header().Set("Content-Length", s.Get("down"))
		case "close":
			response.Header().Set("Transfer-Encoding", "identity")
		}
		if s.number("trailer") == 1 {
			response.Header().Set("Trailer", "x-sum")
			defer response.Header().Set("x-sum", "1")
		}
		if s.number("breakAt") != 0 {
			response.WriteHeader(s.number("status"))
		}
		if s.respond(response) != nil || s.number("breakAt") < 0 {
			return
		}
		if s.number("breakAt") > 0 {
			control.Flush()
		}
		if connection, _, err := control.Hijack(); err == nil {
			s.close(connection)
		}
	}))
}
