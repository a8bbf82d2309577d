package drivers;

import org.springframework.beans.factory.ObjectProvider;
import org.springframework.boot.ApplicationRunner;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.boot.autoconfigure.condition.ConditionalOnProperty;
import org.springframework.cloud.client.ServiceInstance;
import org.springframework.cloud.client.discovery.DiscoveryClient;
import org.springframework.cloud.client.loadbalancer.LoadBalanced;
import org.springframework.context.annotation.Bean;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.RestClient;

/** A Spring Boot service whose only link to Roster is the starter. With {@code --calls=true}, it calls the app pay. */
@SpringBootApplication
@RestController
public class Service {
    private final ObjectProvider<DiscoveryClient> discovery;
    private final ObjectProvider<RestClient.Builder> http;

    Service(ObjectProvider<DiscoveryClient> discovery, ObjectProvider<RestClient.Builder> http) {
        this.discovery = discovery;
        this.http = http;
    }

    public static void main(String[] arguments) {
        SpringApplication.run(Service.class, arguments);
    }

    @PostMapping("/pay")
    String pay() {
        return "paid";
    }

    @GetMapping("/services")
    String services() {
        return discovery.getObject().getServices().toString();
    }

    @GetMapping("/instances/{app}")
    String instances(@PathVariable String app) {
        return discovery.getObject().getInstances(app).stream().map(ServiceInstance::getInstanceId).toList().toString();
    }

    @GetMapping("/call/{app}")
    String call(@PathVariable String app) {
        return http.getObject().build().get().uri("http://" + app + "/name").retrieve().body(String.class);
    }

    @Bean
    @LoadBalanced
    RestClient.Builder http() {
        return RestClient.builder();
    }

    /** Uses POST, because no HTTP client retries that. */
    @Bean
    @ConditionalOnProperty("calls")
    ApplicationRunner load(RestClient.Builder http) {
        return arguments -> {
            RestClient client = http.build();
            Load.start(() -> client.post().uri("http://pay/pay").retrieve().body(String.class));
        };
    }
}
