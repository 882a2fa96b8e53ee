package main

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// applyPressure keeps many streams of one channel open or stalled, and then lets calls miss their
// deadlines. After each step, it reports whether a stream from before the first one still works.
// Mirrors ../python/echo.py.
func applyPressure(file string) error {
	conn, err := dialTask(file)
	if err != nil {
		return err
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(context.Background(), 3*callTimeout)
	defer cancel()
	bystander, err := openStream(ctx, conn, "Echo")
	if err != nil {
		return err
	}
	steps := []struct {
		name string
		run  func() error
	}{
		{"open streams", func() error { return holdStreams(ctx, conn) }},
		{"stalled uploads", func() error { return stallStreams(ctx, conn, "Hold") }},
		{"stalled downloads", func() error { return stallStreams(ctx, conn, "Echo") }},
		{"missed deadlines", func() error { return missDeadlines(ctx, conn) }},
	}
	for _, step := range steps {
		if err := errors.Join(step.run(), roundTrip(bystander)); err != nil {
			return fmt.Errorf("%s: %w", step.name, err)
		}
		report(step.name, map[string]any{})
	}
	return nil
}

func openStream(ctx context.Context, conn *grpc.ClientConn, method string) (grpc.ClientStream, error) {
	return conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true, ClientStreams: true}, "/test.Echo/"+method)
}

// roundTrip echoes a message that is larger than any window.
func roundTrip(stream grpc.ClientStream) error {
	message := content(2 << 20)
	if err := stream.SendMsg(&message); err != nil {
		return err
	}
	return stream.RecvMsg(&message)
}

// inParallel runs count copies of call, and returns one of their errors.
func inParallel(count int, call func() error) error {
	results := make(chan error)
	for range count {
		go func() { results <- call() }()
	}
	var failure error
	for range count {
		if err := <-results; err != nil {
			failure = err
		}
	}
	return failure
}

func holdStreams(ctx context.Context, conn *grpc.ClientConn) error {
	return inParallel(400, func() error {
		stream, err := openStream(ctx, conn, "Hold")
		if err != nil {
			return err
		}
		return stream.RecvMsg(new([]byte))
	})
}

// stallStreams sends on several streams, without reading, until none of them accepts more.
func stallStreams(ctx context.Context, conn *grpc.ClientConn, method string) error {
	var sent atomic.Int64
	var hasEnded atomic.Bool
	for range 12 {
		stream, err := openStream(ctx, conn, method)
		if err != nil {
			return err
		}
		go func() {
			message := content(32 << 10)
			for stream.SendMsg(&message) == nil {
				sent.Add(1)
			}
			hasEnded.Store(true)
		}()
	}
	for before := int64(-1); before != sent.Load(); time.Sleep(500 * time.Millisecond) {
		before = sent.Load()
	}
	if hasEnded.Load() {
		return errors.New("a stalled stream has ended")
	}
	return nil
}

func missDeadlines(ctx context.Context, conn *grpc.ClientConn) error {
	for range 5 {
		err := inParallel(300, func() error {
			ctx, cancel := context.WithTimeout(ctx, 300*time.Millisecond)
			defer cancel()
			stream, err := openStream(ctx, conn, "Echo")
			if err == nil {
				err = stream.RecvMsg(new([]byte))
			}
			// The server may see the deadline first, and cancel the stream.
			if code := status.Code(err); code != codes.DeadlineExceeded && code != codes.Canceled {
				return fmt.Errorf("expected a missed deadline, got: %w", err)
			}
			return nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}
