package roster.sentinel.dashboard;

import com.alibaba.csp.sentinel.dashboard.domain.Result;
import org.springframework.core.MethodParameter;
import org.springframework.http.MediaType;
import org.springframework.http.converter.HttpMessageConverter;
import org.springframework.http.server.ServerHttpRequest;
import org.springframework.http.server.ServerHttpResponse;
import org.springframework.web.bind.annotation.ExceptionHandler;
import org.springframework.web.bind.annotation.RestControllerAdvice;
import org.springframework.web.servlet.mvc.method.annotation.ResponseBodyAdvice;

/**
 * Turns {@link NotSaved} exceptions into error messages on the dashboard's pages. When the Roster cluster is not
 * responding, this class also adds a response header that tells {@code roster.js} how old the displayed data is.
 */
@RestControllerAdvice
class Messages implements ResponseBodyAdvice<Object> {
    private static final String SILENT_SINCE_HEADER = "Roster-Silent-Since";
    /** Prefix to strip from error messages: some controllers put the exception's class name before its message. */
    private static final String CLASS_PREFIX = NotSaved.class.getName() + ", ";

    private final Machines machines;

    Messages(Machines machines) {
        this.machines = machines;
    }

    /** Reports the error in the body of an HTTP 200 response, as the dashboard's own controllers do. */
    @ExceptionHandler(NotSaved.class)
    Result<Void> explain(NotSaved rejection) {
        return Result.ofFail(-1, rejection.getMessage());
    }

    @Override
    public boolean supports(MethodParameter method, Class<? extends HttpMessageConverter<?>> converter) {
        return true;
    }

    @Override
    public Object beforeBodyWrite(Object body, MethodParameter method, MediaType type,
                                  Class<? extends HttpMessageConverter<?>> converter, ServerHttpRequest request,
                                  ServerHttpResponse response) {
        long silentSince = machines.silentSince();
        if (silentSince != 0) {
            response.getHeaders().set(SILENT_SINCE_HEADER, String.valueOf(silentSince));
        }
        String message = body instanceof Result ? ((Result<?>) body).getMsg() : null;
        if (message != null && message.startsWith(CLASS_PREFIX)) {
            ((Result<?>) body).setMsg(message.substring(CLASS_PREFIX.length()));
        }
        return body;
    }
}
