package drivers;

import org.springframework.beans.factory.ObjectProvider;
import org.springframework.boot.ApplicationRunner;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.boot.autoconfigure.condition.ConditionalOnProperty;
import org.springframework.boot.health.contributor.Health;
import org.springframework.boot.health.contributor.HealthIndicator;
import org.springframework.cloud.client.ServiceInstance;
import org.springframework.cloud.client.discovery.DiscoveryClient;
import org.springframework.cloud.client.loadbalancer.LoadBalanced;
import org.springframework.context.annotation.Bean;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.RestClient;

/** A Spring Boot service that knows nothing of Roster but its starter. With {@code --calls=true}, it calls the app pay. */
@SpringBootApplication
@RestController
public class Service {
    private final ObjectProvider<DiscoveryClient> discovery;
    private volatile boolean hasDatabase = true;

    Service(ObjectProvider<DiscoveryClient> discovery) {
        this.discovery = discovery;
    }

    public static void main(String[] arguments) {
        SpringApplication.run(Service.class, arguments);
    }

    @PostMapping("/pay")
    String pay() {
        return "paid";
    }

    @GetMapping("/found")
    String found() {
        DiscoveryClient client = discovery.getObject();
        return client.getServices() + " " + client.getInstances("pay").stream().map(ServiceInstance::getInstanceId).toList();
    }

    @GetMapping("/lose-database")
    void loseDatabase() {
        hasDatabase = false;
    }

    @Bean
    HealthIndicator database() {
        return () -> (hasDatabase ? Health.up() : Health.down()).build();
    }

    @Bean
    @LoadBalanced
    RestClient.Builder http() {
        return RestClient.builder();
    }

    /** No HTTP client repeats a POST. */
    @Bean
    @ConditionalOnProperty("calls")
    ApplicationRunner load(RestClient.Builder http) {
        return arguments -> {
            RestClient client = http.build();
            Load.start(() -> client.post().uri("http://pay/pay").retrieve().body(String.class));
        };
    }
}
