package drivers;

import io.grpc.BindableService;
import io.grpc.ServerServiceDefinition;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Profile;

/** Spring Boot starts no gRPC server without a service. */
@Configuration(proxyBeanMethods = false)
@Profile("grpc")
class Payments {
    @Bean
    BindableService grpcService() {
        return () -> ServerServiceDefinition.builder("Payments").build();
    }
}
