package main

import (
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"strconv"
)

// serveHTTPS runs a default net/http server that describes each request and reports the body length
// in a trailer.
func serveHTTPS(address, cert, key string) error {
	listener, err := net.Listen("tcp", address)
	if err != nil {
		return err
	}
	fmt.Println("listening")
	return http.ServeTLS(listener, http.HandlerFunc(describeConnection), cert, key)
}

func describeConnection(w http.ResponseWriter, r *http.Request) {
	body, err := io.ReadAll(r.Body)
	if err != nil {
		return
	}
	w.Header().Set("Content-Type", "application/json")
	w.Header().Set("Trailer", "X-Sum")
	// A write error means that the client has disconnected.
	_ = json.NewEncoder(w).Encode(map[string]any{
		"protocol": r.Proto, "from": r.RemoteAddr, "host": r.Host, "target": r.RequestURI,
		"length": len(body), "end": r.Trailer.Get("X-End"), "forwarded": r.Header.Get("X-Forwarded-For"),
	})
	// Flush to prevent a Content-Length header, which would rule out HTTP/1 trailers.
	_ = http.NewResponseController(w).Flush()
	w.Header().Set("X-Sum", strconv.Itoa(len(body)))
}
