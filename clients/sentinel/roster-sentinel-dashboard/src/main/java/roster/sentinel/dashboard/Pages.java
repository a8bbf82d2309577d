package roster.sentinel.dashboard;

import com.alibaba.csp.sentinel.dashboard.discovery.AppInfo;
import com.alibaba.csp.sentinel.dashboard.discovery.MachineInfo;
import com.alibaba.csp.sentinel.dashboard.domain.Result;
import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.util.Collection;
import javax.servlet.http.HttpServletRequest;
import org.springframework.core.io.ClassPathResource;
import org.springframework.util.StreamUtils;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.RequestMapping;
import org.springframework.web.bind.annotation.RequestParam;
import org.springframework.web.bind.annotation.RestController;

/**
 * Adds {@code roster.js} to the dashboard's page. Also handles the requests to list or remove machines when the app's
 * name contains a slash.
 */
@RestController
class Pages {
    private static final String MACHINES = "/machines.json";
    private static final String REMOVE = "/machine/remove.json";

    private final Machines machines;

    Pages(Machines machines) {
        this.machines = machines;
    }

    @GetMapping(path = "/index.htm", produces = "text/html;charset=UTF-8")
    String index() throws IOException {
        ClassPathResource page = new ClassPathResource("resources/index.htm");
        return StreamUtils.copyToString(page.getInputStream(), StandardCharsets.UTF_8)
            .replace("</body>", "<script src=\"./roster.js\"></script>\n</body>");
    }

    /**
     * Lists the machines of an app that has a slash in its name. Other apps are served by the handler of Sentinel's
     * dashboard, which takes precedence but does not match names with slashes.
     */
    @GetMapping("/app/**" + MACHINES)
    Result<Collection<MachineInfo>> machines(HttpServletRequest request) {
        AppInfo app = machines.getDetailApp(app(request, MACHINES));
        return Result.ofSuccess(app == null ? null : app.getMachines());
    }

    @RequestMapping("/app/**" + REMOVE)
    Result<Void> remove(HttpServletRequest request, @RequestParam String ip, @RequestParam int port) {
        boolean isRemoved = machines.removeMachine(app(request, REMOVE), ip, port);
        return isRemoved ? Result.ofSuccess(null) : Result.ofFail(1, "remove failed");
    }

    private static String app(HttpServletRequest request, String end) {
        String path = request.getServletPath();
        return path.substring("/app/".length(), path.length() - end.length());
    }
}
