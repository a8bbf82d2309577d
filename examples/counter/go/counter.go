// Package counter has what the worker and the caller share. It stands in for the code that protoc would generate from
// ../counter.proto, and says what the key of a request is.
package counter

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// IncrementMethod is the full name of the service's only method.
const IncrementMethod = "/counter.Counter/Increment"

// KeyOf returns the key of a request. The guard and the router must agree on it.
func KeyOf(_ string, request any) ([]byte, bool) {
	key, ok := request.(*wrapperspb.StringValue)
	return []byte(key.GetValue()), ok
}

// Register adds the service to a server that has an interceptor.
func Register(server *grpc.Server, increment func(ctx context.Context, key string) int64) {
	handle := func(ctx context.Context, request any) (any, error) {
		return wrapperspb.Int64(increment(ctx, request.(*wrapperspb.StringValue).Value)), nil
	}
	method := grpc.MethodDesc{
		MethodName: "Increment",
		Handler: func(_ any, ctx context.Context, decode func(any) error, intercept grpc.UnaryServerInterceptor) (any, error) {
			var request wrapperspb.StringValue
			if err := decode(&request); err != nil {
				return nil, err
			}
			return intercept(ctx, &request, &grpc.UnaryServerInfo{FullMethod: IncrementMethod}, handle)
		},
	}
	server.RegisterService(&grpc.ServiceDesc{ServiceName: "counter.Counter", Methods: []grpc.MethodDesc{method}}, nil)
}
