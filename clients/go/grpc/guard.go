package rostergrpc

import (
	"context"
	"errors"
	"strconv"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	roster "roster.example/roster/clients/go"
)

// The trailer that tells a guard's rejection from any other RESOURCE_EXHAUSTED. Its value is the shard.
const notOwnerTrailer = "roster-not-owner"

// The request header with which a caller over xDS names the key's shard.
const shardHeader = "roster-shard"

// The trailer that delays gRPC's own retry of a call, or forbids it if it is negative.
const pushbackTrailer = "grpc-retry-pushback-ms"

// The milliseconds for which gRPC's own retries wait after a rejection, by the number of earlier attempts.
var pushbacks = []string{"100", "1000", "4000", "10000"}

// A KeyFunc returns the key of a request. method has the form /package.Service/Method. If ok is false, the request has no
// key, and is neither routed nor guarded.
type KeyFunc func(method string, request any) (key []byte, ok bool)

type admissionKey struct{}

// GuardInterceptor returns a server interceptor that passes each unary request with a key through a guard. Handlers get
// the shard and its state from [Admission].
//
// A rejected request fails with RESOURCE_EXHAUSTED and the trailer roster-not-owner, which [RouterInterceptor] and
// callers over xDS retry. Interceptors before this one must not set response headers, because gRPC does not retry a call
// that has them. If the guard's set does not route keys, requests fail with FAILED_PRECONDITION.
func GuardInterceptor[T any](guard *roster.Guard[T], keyOf KeyFunc) grpc.UnaryServerInterceptor {
	return func(ctx context.Context, request any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
		key, ok := keyOf(info.FullMethod, request)
		if !ok {
			return handleOnce(ctx, request, handler)
		}
		admission, err := guard.Admit(ctx, key)
		if rejection, ok := errors.AsType[*roster.NotOwnerError](err); ok {
			// This fails only if the call has ended already.
			_ = grpc.SetTrailer(ctx, metadata.Pairs(notOwnerTrailer, rejection.Shard, pushbackTrailer, pushback(ctx)))
			return nil, status.Error(codes.ResourceExhausted, err.Error())
		}
		if err != nil {
			return nil, status.Error(codes.FailedPrecondition, err.Error())
		}
		defer admission.Done()
		return handleOnce(context.WithValue(ctx, admissionKey{}, admission), request, handler)
	}
}

// handleOnce calls a handler, and forbids a caller over xDS to retry the call, unless it ends with UNAVAILABLE. Such a
// caller takes every RESOURCE_EXHAUSTED for a rejection, and any other outcome can still become that status: in an earlier
// interceptor, or because the response is too large.
func handleOnce(ctx context.Context, request any, handler grpc.UnaryHandler) (_ any, err error) {
	defer func() {
		if len(metadata.ValueFromIncomingContext(ctx, shardHeader)) > 0 && status.Code(err) != codes.Unavailable {
			_ = grpc.SetTrailer(ctx, metadata.Pairs(pushbackTrailer, "-1"))
		}
	}()
	return handler(ctx, request)
}

// Admission returns the admission of the request that a handler serves. It is valid until the handler returns. The result
// is nil unless the [GuardInterceptor] of a Guard[T] has admitted the request.
func Admission[T any](ctx context.Context) *roster.Admission[T] {
	admission, _ := ctx.Value(admissionKey{}).(*roster.Admission[T])
	return admission
}

func pushback(ctx context.Context) string {
	attempts := 0
	if header := metadata.ValueFromIncomingContext(ctx, "grpc-previous-rpc-attempts"); len(header) > 0 {
		attempts, _ = strconv.Atoi(header[0])
	}
	return pushbacks[min(max(attempts, 0), len(pushbacks)-1)]
}
