package main

import (
	"compress/gzip"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"strconv"
	"strings"
	"time"
)

// serveOrigin runs the origin server for tests/interop. Responses depend only on the request.
// The servers in the other languages implement the same paths.
func serveOrigin(port, cert, key string) error {
	protocols := new(http.Protocols)
	protocols.SetHTTP1(true)
	protocols.SetHTTP2(true)
	protocols.SetUnencryptedHTTP2(true)
	handler := http.NewServeMux()
	handler.HandleFunc("/bytes/{size}/{end}", sendBytes)
	handler.HandleFunc("/status/{code}", func(w http.ResponseWriter, r *http.Request) {
		code, _ := strconv.Atoi(r.PathValue("code"))
		w.Header().Set("X-Kept", "1")
		w.WriteHeader(code)
	})
	handler.HandleFunc("/fields", sendFields)
	handler.HandleFunc("/early", func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Link", "</style.css>; rel=preload")
		w.WriteHeader(http.StatusEarlyHints)
		_, _ = io.WriteString(w, "late")
	})
	handler.HandleFunc("/moved", func(w http.ResponseWriter, r *http.Request) { http.Redirect(w, r, "/seen?again", http.StatusFound) })
	handler.HandleFunc("/gzip", func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Encoding", "gzip")
		compressor := gzip.NewWriter(w)
		_, _ = compressor.Write(content(100_000))
		_ = compressor.Close()
	})
	handler.HandleFunc("/file", func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("ETag", `"1"`)
		http.ServeContent(w, r, "file.bin", time.Unix(1_700_000_000, 0), strings.NewReader(string(content(10_000))))
	})
	server := &http.Server{Protocols: protocols, Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		// Bypass ServeMux, which redirects paths that are not clean.
		if strings.HasPrefix(r.URL.Path, "/seen") {
			describeRequest(w, r)
			return
		}
		handler.ServeHTTP(w, r)
	})}
	listener, err := net.Listen("tcp", "127.0.0.1:"+port)
	if err != nil {
		return err
	}
	if cert != "" {
		return server.ServeTLS(listener, cert, key)
	}
	return server.Serve(listener)
}

func content(size int) []byte {
	data := make([]byte, size)
	for i := range data {
		data[i] = byte(i % 251)
	}
	return data
}

// sendBytes frames the body as the path specifies. "plain" leaves that to net/http, as most
// handlers do.
func sendBytes(w http.ResponseWriter, r *http.Request) {
	size, _ := strconv.Atoi(r.PathValue("size"))
	body := content(size)
	w.Header().Set("Content-Type", "application/octet-stream")
	flush := func() { _ = http.NewResponseController(w).Flush() }
	switch r.PathValue("end") {
	case "length":
		w.Header().Set("Content-Length", strconv.Itoa(size))
	case "close":
		if r.ProtoMajor == 1 {
			w.Header().Set("Connection", "close")
			w.Header().Set("Transfer-Encoding", "identity")
		}
	case "pieces":
		flush()
		half := len(body) / 2
		_, _ = w.Write(body[:half])
		flush()
		body = body[half:]
	case "trailers":
		w.Header().Set("Trailer", "X-Sum")
		defer func() { w.Header().Set("X-Sum", strconv.Itoa(size)) }()
		flush()
	case "late-trailers":
		// This trailer is not declared in the Trailer header.
		defer func() { w.Header().Set(http.TrailerPrefix+"X-Late", strconv.Itoa(size)) }()
		flush()
	}
	_, _ = w.Write(body)
}

func sendFields(w http.ResponseWriter, _ *http.Request) {
	for i := range 60 {
		w.Header().Add("Set-Cookie", fmt.Sprintf("c%d=%s; Path=/; HttpOnly", i, strings.Repeat("v", i)))
	}
	w.Header().Set("X-Name", "Jos\xe9 M\xc3\xbcller")
	w.Header().Set("X-Empty", "")
	w.Header().Set("X-Long", strings.Repeat("long ", 1000)+"end")
	w.Header().Add("X-Twice", "one")
	w.Header().Add("X-Twice", "two, three")
	w.Header().Set("Cache-Control", "private, no-cache=\"set-cookie\"")
	w.Header().Set("Server", "origin/1.0 (test)")
	w.Header().Set("WWW-Authenticate", `Basic realm="a \"b\"", charset="UTF-8"`)
	_, _ = io.WriteString(w, "fields")
}

// describeRequest responds with a JSON description of the request.
func describeRequest(w http.ResponseWriter, r *http.Request) {
	sum := sha256.New()
	length, err := io.Copy(sum, r.Body)
	if err != nil {
		return
	}
	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(map[string]any{
		"method": r.Method, "path": latin1(r.URL.Path), "query": latin1(r.URL.RawQuery), "fields": headerPairs(r.Header),
		"trailers": headerPairs(r.Trailer), "length": length, "sum": hex.EncodeToString(sum.Sum(nil)),
	})
}
