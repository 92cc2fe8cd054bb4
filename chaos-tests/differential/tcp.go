package main

import (
	"bufio"
	"fmt"
	"net"
	"net/url"
)

// close closes a connection, with a reset if the script says so.
func (s script) close(connection net.Conn) {
	if s.number("reset") == 1 {
		connection.(*net.TCPConn).SetLinger(0)
	}
	connection.Close()
}

// callTCP sends the script as a line, and then the upload. Each side ends its data with a half-close. A cancelled call ends with a reset.
func callTCP(target *url.URL, s script) (string, error) {
	connection, err := net.Dial("tcp", target.Host)
	if err != nil {
		return "", err
	}
	defer connection.Close()
	ctx, cancel := s.context()
	defer cancel()
	if deadline, ok := ctx.Deadline(); ok {
		connection.SetDeadline(deadline)
	}
	written := make(chan error, 1)
	go func() {
		fmt.Fprintln(connection, target.RawQuery)
		err := s.write(connection, s.number("up"), "clientWrite")
		if err == nil {
			err = connection.(*net.TCPConn).CloseWrite()
		}
		written <- err
	}()
	body, err := s.digest(connection, "clientRead")
	if err == nil {
		err = <-written
	}
	if err != nil {
		connection.(*net.TCPConn).SetLinger(0)
	}
	return "0 " + body + " - -", err
}

func serveTCP(listener net.Listener) error {
	for {
		connection, err := listener.Accept()
		if err != nil {
			return err
		}
		go func() {
			reader := bufio.NewReader(connection)
			line, _, _ := reader.ReadLine()
			s := parse(string(line))
			defer s.close(connection)
			if s.number("early") != 1 {
				s.receive(reader)
				s.respond(connection)
			} else if s.respond(connection) == nil && connection.(*net.TCPConn).CloseWrite() == nil {
				s.receive(reader)
			}
		}()
	}
}
