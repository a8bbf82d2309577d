package roster.sentinel.dashboard;

import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.Collections;
import org.junit.jupiter.api.Test;
import org.springframework.context.support.GenericApplicationContext;
import org.springframework.core.env.MapPropertySource;

class DashboardCheckTest {
    private static String rejection(String missingClass) {
        GenericApplicationContext context = new GenericApplicationContext();
        context.getEnvironment().getPropertySources()
            .addFirst(new MapPropertySource("test", Collections.singletonMap("roster.nodes", "host1:7400")));
        context.setClassLoader(new ClassLoader(DashboardCheckTest.class.getClassLoader()) {
            @Override
            protected Class<?> loadClass(String name, boolean resolve) throws ClassNotFoundException {
                if (name.equals(missingClass)) {
                    throw new ClassNotFoundException(name);
                }
                return super.loadClass(name, resolve);
            }
        });
        return DashboardCheck.rejection(context);
    }

    @Test
    void a_dashboard_with_an_older_servlet_api_is_rejected() {
        assertNull(rejection(null));
        String rejection = rejection("javax.servlet.http.PushBuilder");
        assertTrue(rejection.contains("is missing javax.servlet.http.PushBuilder."), rejection);
    }
}
