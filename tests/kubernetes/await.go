package main

import (
	"context"
	"fmt"
	"time"
)

const asksEvery = 50 * time.Millisecond

// await asks until the answer is yes. An error of `is` ends that; what may pass is a no.
func await(ctx context.Context, within time.Duration, what string, is func(context.Context) (bool, error)) error {
	ctx, cancel := context.WithTimeout(ctx, within)
	defer cancel()
	for {
		done, err := is(ctx)
		if err != nil {
			return fmt.Errorf("waiting until %s: %w", what, err)
		}
		if done {
			return nil
		}
		if sleep(ctx, asksEvery) != nil {
			return fmt.Errorf("not within %s: %s", within, what)
		}
	}
}

func sleep(ctx context.Context, duration time.Duration) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(duration):
		return nil
	}
}
