// Stands in for the image echo-advanced, whose source is not in the suite. The mesh tests run it in pods.
//
//	client [--port=8080 --grpc=7070]                     is the server
//	client URL [--method=M] [-H NAME:VALUE] [--count=N]  sends requests, and prints a paragraph for each
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	echo "sigs.k8s.io/gateway-api/conformance/echo-basic/grpcechoserver"
)

const timeout = 5 * time.Second

var hostname, _ = os.Hostname()

func main() {
	options := map[string][]string{}
	for args := os.Args[1:]; len(args) > 0; args = args[1:] {
		name, value, _ := strings.Cut(args[0], "=")
		if name == "-H" {
			args = args[1:]
			value = args[0]
		}
		options[name] = append(options[name], value)
	}
	if len(options) == 0 {
		serve("8080", "7070")
	} else if options["--port"] != nil {
		serve(options["--port"][0], options["--grpc"][0])
	}
	count, err := strconv.Atoi(append(options["--count"], "1")[0])
	check(err)
	send := overHTTP(os.Args[1], append(options["--method"], "GET")[0], options["-H"])
	if target, isGRPC := strings.CutPrefix(os.Args[1], "grpc://"); isGRPC {
		send = overGRPC(target)
	}
	for range count {
		send()
		fmt.Println()
	}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

type grpcServer struct{ echo.UnimplementedGrpcEchoServer }

func (grpcServer) Echo(context.Context, *echo.EchoRequest) (*echo.EchoResponse, error) {
	return &echo.EchoResponse{Assertions: &echo.Assertions{Context: &echo.Context{Pod: hostname}}}, nil
}

func serve(port, grpcPort string) {
	listener, err := net.Listen("tcp", ":"+grpcPort)
	check(err)
	server := grpc.NewServer()
	echo.RegisterGrpcEchoServer(server, grpcServer{})
	go server.Serve(listener)
	check(http.ListenAndServe(":"+port, http.HandlerFunc(func(out http.ResponseWriter, request *http.Request) {
		fmt.Fprintf(out, "Hostname=%s\nHost=%s\nURL=%s\nMethod=%s\n", hostname, request.Host, request.RequestURI, request.Method)
		printHeaders(out, "RequestHeader", request.Header)
	})))
}

func printHeaders(out io.Writer, field string, headers http.Header) {
	for name, values := range headers {
		for _, value := range values {
			fmt.Fprintf(out, "%s=%s:%s\n", field, name, value)
		}
	}
}

func overHTTP(url, method string, headers []string) func() {
	client := http.Client{Timeout: timeout, CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }}
	return func() {
		request, err := http.NewRequest(method, url, nil)
		check(err)
		for _, header := range headers {
			name, value, _ := strings.Cut(header, ":")
			request.Header.Add(name, value)
		}
		if host := request.Header.Get("Host"); host != "" {
			request.Host = host
		}
		response, err := client.Do(request)
		check(err)
		defer response.Body.Close()
		fmt.Printf("StatusCode=%d\n", response.StatusCode)
		printHeaders(os.Stdout, "ResponseHeader", response.Header)
		_, err = io.Copy(os.Stdout, response.Body)
		check(err)
	}
}

// All calls share one connection.
func overGRPC(target string) func() {
	connection, err := grpc.NewClient("passthrough:///"+target, grpc.WithTransportCredentials(insecure.NewCredentials()))
	check(err)
	return func() {
		limited, cancel := context.WithTimeout(context.Background(), timeout)
		defer cancel()
		response, err := echo.NewGrpcEchoClient(connection).Echo(limited, &echo.EchoRequest{})
		check(err)
		fmt.Printf("StatusCode=200\nHostname=%s\n", response.GetAssertions().GetContext().GetPod())
	}
}
