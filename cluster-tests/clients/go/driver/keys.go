package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	roster "roster.example/roster/clients/go"
)

var (
	guard   *roster.Guard[struct{}]
	request *roster.Admission[struct{}]
	router  *roster.Router
)

// admit passes a request through the guard. If it is admitted and keepsRunning is set, it becomes the current request.
func admit(ctx context.Context, key string, keepsRunning bool) (string, error) {
	admission, err := guard.Admit(ctx, []byte(key))
	if errors.Is(err, roster.ErrNotOwner) {
		return "rejected", nil
	}
	if err != nil {
		return "", err
	}
	if keepsRunning {
		request = admission
	} else {
		admission.Done()
	}
	return fmt.Sprint(admission.Shard.Name, " ", admission.Shard.FencingToken), nil
}

func isRequestAwaited() bool {
	select {
	case <-request.Stopping:
		return true
	default:
		return false
	}
}

func locate(ctx context.Context, key string, timeout time.Duration) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	route, err := router.Locate(ctx, []byte(key))
	return fmt.Sprintf("%s %d %s %d", route.Shard, route.FencingToken, route.Worker.ID, route.Worker.Port), err
}

func call(ctx context.Context, key string, timeout time.Duration, results []string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var owners []string
	err := router.Call(ctx, []byte(key), func(_ context.Context, route roster.Route) error {
		result := results[min(len(owners), len(results)-1)]
		owners = append(owners, route.Worker.ID)
		switch result {
		case "ok":
			return nil
		case "rejected":
			return roster.ErrNotOwner
		case "unreachable":
			return roster.ErrNotConnected
		case "broken":
			return errors.New("broken")
		}
		err := os.WriteFile(result, nil, 0o666)
		for exists(result) {
			time.Sleep(20 * time.Millisecond)
		}
		return err
	})
	return strings.Join(owners, " "), err
}
