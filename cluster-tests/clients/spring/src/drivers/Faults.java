package drivers;

import org.aopalliance.intercept.MethodInterceptor;
import org.springframework.aop.framework.ProxyFactory;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.boot.availability.AvailabilityChangeEvent;
import org.springframework.boot.availability.ReadinessState;
import org.springframework.context.ApplicationEventPublisher;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.RestController;

/** Injects faults into the disk health indicator. It wraps the indicator, whose interface differs between Spring Boot versions. */
@RestController
class Faults implements BeanPostProcessor {
    private final ApplicationEventPublisher events;
    private volatile String fault = "none";

    Faults(ApplicationEventPublisher events) {
        this.events = events;
    }

    @GetMapping("/indicator/{fault}")
    void indicator(@PathVariable String fault) {
        this.fault = fault;
    }

    @GetMapping("/readiness/{state}")
    void readiness(@PathVariable ReadinessState state) {
        AvailabilityChangeEvent.publish(events, this, state);
    }

    @Override
    public Object postProcessAfterInitialization(Object bean, String name) {
        if (!name.equals("diskSpaceHealthIndicator")) {
            return bean;
        }
        ProxyFactory proxy = new ProxyFactory(bean);
        proxy.addAdvice((MethodInterceptor) call -> {
            while (fault.equals("hangs")) {
                Thread.sleep(20);
            }
            return switch (fault) {
                case "exception" -> throw new IllegalStateException();
                case "error" -> throw new NoClassDefFoundError();
                default -> call.proceed();
            };
        });
        return proxy.getProxy();
    }
}
