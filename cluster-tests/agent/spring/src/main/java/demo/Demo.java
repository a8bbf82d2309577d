package demo;

import java.util.List;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.cloud.client.ServiceInstance;
import org.springframework.cloud.client.discovery.DiscoveryClient;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.RestController;

/** A service that registers itself and lists the instances that it discovers for a given service name. */
@SpringBootApplication
@RestController
public class Demo {
    private final DiscoveryClient discovery;

    Demo(DiscoveryClient discovery) {
        this.discovery = discovery;
    }

    public static void main(String[] arguments) {
        SpringApplication.run(Demo.class, arguments);
    }

    @GetMapping("/find/{service}")
    List<String> find(@PathVariable("service") String service) {
        return discovery.getInstances(service).stream().map(ServiceInstance::getUri).map(Object::toString).toList();
    }
}
