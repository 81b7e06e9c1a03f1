// A stand-in for the commands of agnhost that the conformance suite runs in its pods.
//
// Most tests of the suite mix SCTP with TCP and UDP, and many kernels lack SCTP. So this program
// sends the first two packets of an SCTP association through raw sockets.
package main

import (
	"errors"
	"flag"
	"fmt"
	"log"
	"net"
	"os"
	"os/signal"
	"strconv"
	"strings"
	"syscall"
	"time"
)

func main() {
	log.SetFlags(0)
	if len(os.Args) < 2 {
		log.Fatal("usage: agnhost pause|serve-hostname|netexec|porter|connect")
	}

	switch command, arguments := os.Args[1], os.Args[2:]; command {
	case "pause":
	case "serve-hostname":
		go func() { log.Fatal(serveHostname(arguments)) }()
	case "netexec":
		go func() { log.Fatal(netexec(arguments)) }()
	case "porter":
		go func() { log.Fatal(servePortInEnvironment()) }()
	case "connect":
		connect(arguments)
		return
	default:
		log.Fatalf("unknown command %q", command)
	}

	// The first process of a container ignores signals for which it has no handler.
	stop := make(chan os.Signal, 1)
	signal.Notify(stop, syscall.SIGTERM)
	<-stop
}

func serveHostname(arguments []string) error {
	flags := flag.NewFlagSet("serve-hostname", flag.ExitOnError)
	flags.Bool("tcp", false, "serve TCP, which is the default")
	flags.Bool("http", false, "ignored")
	isUDP := flags.Bool("udp", false, "serve UDP")
	port := flags.String("port", "", "the port to listen on")
	_ = flags.Parse(arguments)

	hostname, err := os.Hostname()
	if err != nil {
		return err
	}
	if *isUDP {
		return serveUDP(":"+*port, []byte(hostname))
	}
	return serveTCP(":"+*port, []byte(hostname))
}

// netexec serves UDP at one address, so that the replies of a node come from that address.
func netexec(arguments []string) error {
	flags := flag.NewFlagSet("netexec", flag.ExitOnError)
	flags.String("http-port", "", "ignored")
	port := flags.String("udp-port", "", "the port to listen on")
	address := flags.String("udp-listen-addresses", "", "the address to listen on")
	_ = flags.Parse(arguments)

	return serveUDP(net.JoinHostPort(*address, *port), []byte("netexec"))
}

func serveTCP(address string, answer []byte) error {
	listener, err := net.Listen("tcp", address)
	if err != nil {
		return err
	}

	for {
		connection, err := listener.Accept()
		if err != nil {
			return err
		}
		_, _ = connection.Write(answer)
		_ = connection.Close()
	}
}

func serveUDP(address string, answer []byte) error {
	socket, err := net.ListenPacket("udp", address)
	if err != nil {
		return err
	}

	for {
		_, client, err := socket.ReadFrom(make([]byte, 1))
		if err != nil {
			return err
		}
		_, _ = socket.WriteTo(answer, client)
	}
}

// servePortInEnvironment serves SCTP at the port that a variable such as SERVE_SCTP_PORT_9003 names.
func servePortInEnvironment() error {
	for _, variable := range os.Environ() {
		name, _, _ := strings.Cut(variable, "=")
		if text, isPort := strings.CutPrefix(name, "SERVE_SCTP_PORT_"); isPort {
			port, err := strconv.ParseUint(text, 10, 16)
			if err != nil {
				return err
			}
			return serveSCTP(uint16(port))
		}
	}
	return errors.New("no variable names a port")
}

// connect prints nothing if the server answers. The suite takes only TIMEOUT for a denied connection.
func connect(arguments []string) {
	flags := flag.NewFlagSet("connect", flag.ExitOnError)
	timeout := flags.Duration("timeout", time.Second, "how long to wait for an answer")
	protocol := flags.String("protocol", "tcp", "tcp, udp or sctp")
	_ = flags.Parse(arguments)

	err := awaitAnswer(*protocol, flags.Arg(0), time.Now().Add(*timeout))
	if os.IsTimeout(err) {
		log.Fatal("TIMEOUT")
	}
	if err != nil {
		log.Fatal(fmt.Errorf("OTHER: %w", err))
	}
}

func awaitAnswer(protocol, server string, deadline time.Time) error {
	if protocol == "sctp" {
		return connectSCTP(server, deadline)
	}

	dialer := net.Dialer{Deadline: deadline}
	connection, err := dialer.Dial(protocol, server)
	if err != nil {
		return err
	}
	defer connection.Close()
	if protocol == "tcp" {
		return nil
	}

	_ = connection.SetDeadline(deadline)
	if _, err := connection.Write([]byte("?")); err != nil {
		return err
	}
	_, err = connection.Read(make([]byte, 256))
	return err
}
