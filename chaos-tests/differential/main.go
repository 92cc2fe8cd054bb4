// The clients and servers in Go.
//
//	peer client                        calls URLs with the schemes http, grpc and tcp
//	peer http|tcp PORT
//	peer grpc PORT MAX_STREAMS         0 means no limit
package main

import (
	"bufio"
	"bytes"
	"crypto/sha256"
	"fmt"
	"io"
	"log"
	"net"
	"net/url"
	"os"
	"strconv"
	"strings"
	"time"
)

var piece = func() []byte {
	line := append([]byte(strings.Repeat("abcdefghijklmnopqrstuvwxyz", 10)[:250]), '\n')
	return bytes.Repeat(line, 256)
}()

type script struct{ url.Values }

func parse(query string) script {
	values, _ := url.ParseQuery(query)
	return script{values}
}

func (s script) number(name string) int {
	if number, err := strconv.Atoi(s.Get(name)); err == nil {
		return number
	}
	return -1
}

func (s script) duration(name string) time.Duration {
	return time.Duration(s.number(name)) * time.Millisecond
}

// pause sleeps if the pause of this name lies between two offsets of a body.
func (s script) pause(name string, before, after int) {
	if at := s.number(name + "At"); before <= at && at < after {
		time.Sleep(s.duration(name + "Ms"))
	}
}

func (s script) write(to io.Writer, size int, pause string) error {
	for at := 0; at < size; at += len(piece) {
		next := piece[:min(len(piece), size-at)]
		s.pause(pause, at, at+len(next))
		if _, err := to.Write(next); err != nil {
			return err
		}
	}
	return nil
}

// respond writes the response's body, up to the offset at which the script breaks it off.
func (s script) respond(to io.Writer) error {
	time.Sleep(s.duration("delay"))
	if at := s.number("breakAt"); at >= 0 {
		return s.write(to, at, "serverWrite")
	}
	return s.write(to, s.number("down"), "serverWrite")
}

func (s script) digest(from io.Reader, pause string) (string, error) {
	sha, buffer := sha256.New(), make([]byte, len(piece))
	for size := 0; ; {
		count, err := from.Read(buffer)
		sha.Write(buffer[:count])
		s.pause(pause, size, size+count)
		size += count
		if err == io.EOF {
			return fmt.Sprintf("%d:%x", size, sha.Sum(nil)), nil
		} else if err != nil {
			return fmt.Sprintf("%d:%x", size, sha.Sum(nil)), err
		}
	}
}

// receive reads a request's body, and prints what it has read.
func (s script) receive(from io.Reader) {
	received, err := s.digest(from, "serverRead")
	if err != nil {
		received = "error"
	}
	s.report(received)
}

func (s script) report(text string) {
	fmt.Println(s.Get("id"), strings.Join(strings.Fields(text), " "))
}

func client() {
	calls := map[string]func(*url.URL, script) (string, error){"http": callHTTP, "grpc": callGRPC, "tcp": callTCP}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		target, err := url.Parse(lines.Text())
		if err != nil {
			log.Fatal(err)
		}
		go func() {
			s := parse(target.RawQuery)
			result, err := calls[target.Scheme](target, s)
			if err != nil {
				result = "- - - " + err.Error()
			}
			s.report(result)
		}()
	}
}

func main() {
	if len(os.Args) < 3 {
		client()
		return
	}
	listener, err := net.Listen("tcp", "127.0.0.1:"+os.Args[2])
	if err != nil {
		log.Fatal(err)
	}
	log.Fatal(map[string]func(net.Listener) error{"http": serveHTTP, "grpc": serveGRPC, "tcp": serveTCP}[os.Args[1]](listener))
}

func orDash(text string) string {
	if text == "" {
		return "-"
	}
	return text
}
