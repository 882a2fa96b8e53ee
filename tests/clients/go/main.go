// Test clients and servers built on net/http and grpc-go. Clients print one JSON line per call for
// the test to check. Usage: COMMAND [flags].
package main

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"time"
)

// callTimeout is generous enough to expire only if a call hangs.
const callTimeout = 20 * time.Second

// target holds the destination and the client's credentials.
type target struct {
	url, connect, ca, cert, key, proxy string
}

func main() {
	if err := run(os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func run(args []string) error {
	if len(args) == 0 {
		return errors.New("commands: grpc, calls, echo, pressure, grpc-app, https-app, origin, echo-server, replica, load")
	}
	flags := flag.NewFlagSet(args[0], flag.ExitOnError)
	var dest target
	flags.StringVar(&dest.url, "url", "", "base URL")
	flags.StringVar(&dest.connect, "connect", "", "IP address to connect to (default: use the proxy from the environment)")
	flags.StringVar(&dest.ca, "ca", "", "PEM file of trusted roots")
	flags.StringVar(&dest.cert, "cert", "", "PEM file of the certificate chain")
	flags.StringVar(&dest.key, "key", "", "PEM file of the private key")
	flags.StringVar(&dest.proxy, "proxy", "", "proxy address")
	records := flags.String("records", "", "file in which the app records calls")
	address := flags.String("address", "", "listen address of the app")
	file := flags.String("task", "", "task file listing the calls")
	port := flags.String("port", "", "origin server port on 127.0.0.1")
	name := flags.String("name", "", "name of the replica")
	var calls load
	flags.IntVar(&calls.workers, "workers", 2, "concurrent calls")
	flags.DurationVar(&calls.timeout, "timeout", callTimeout, "timeout of each call")
	flags.DurationVar(&calls.delay, "delay", 0, "time that the replica takes for a gRPC call")
	if err := flags.Parse(args[1:]); err != nil {
		return err
	}
	switch args[0] {
	case "grpc":
		return callGRPC(dest)
	case "calls":
		return callAll(*file)
	case "echo":
		return callEcho(*file)
	case "pressure":
		return applyPressure(*file)
	case "echo-server":
		return serveEcho(*port, dest.cert, dest.key)
	case "origin":
		return serveOrigin(*port, dest.cert, dest.key)
	case "grpc-app":
		return serveGRPC(*address, *records)
	case "https-app":
		return serveHTTPS(*address, dest.cert, dest.key)
	case "replica":
		return serveReplica(*name, *address)
	case "load":
		return calls.run(dest)
	default:
		return fmt.Errorf("unknown command %q", args[0])
	}
}

// tls returns a default TLS configuration with verification enabled.
func (dest target) tls() (*tls.Config, error) {
	pem, err := os.ReadFile(dest.ca)
	if err != nil {
		return nil, err
	}
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(pem) {
		return nil, fmt.Errorf("%s contains no certificate", dest.ca)
	}
	config := &tls.Config{RootCAs: roots}
	if dest.cert != "" {
		pair, err := tls.LoadX509KeyPair(dest.cert, dest.key)
		if err != nil {
			return nil, err
		}
		config.Certificates = []tls.Certificate{pair}
	}
	return config, nil
}

// report prints one JSON line.
func report(call string, fields map[string]any) {
	fields["call"] = call
	line, err := json.Marshal(fields)
	if err != nil {
		panic(err)
	}
	fmt.Println(string(line))
}
