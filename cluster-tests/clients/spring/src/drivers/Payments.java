package drivers;

import io.grpc.BindableService;
import io.grpc.ServerServiceDefinition;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Profile;

/** A placeholder gRPC service, because Spring Boot starts no gRPC server without one. */
@Configuration(proxyBeanMethods = false)
@Profile("grpc")
class Payments {
    @Bean
    BindableService grpcService() {
        return () -> ServerServiceDefinition.builder("Payments").build();
    }
}
