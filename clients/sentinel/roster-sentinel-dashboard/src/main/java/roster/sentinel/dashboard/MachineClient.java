package roster.sentinel.dashboard;

import com.alibaba.csp.sentinel.command.CommandConstants;
import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.util.Collections;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import org.apache.http.HttpHeaders;
import org.apache.http.HttpResponse;
import org.apache.http.client.config.RequestConfig;
import org.apache.http.client.methods.HttpGet;
import org.apache.http.client.methods.HttpPost;
import org.apache.http.client.methods.HttpRequestBase;
import org.apache.http.concurrent.FutureCallback;
import org.apache.http.entity.StringEntity;
import org.apache.http.impl.nio.client.CloseableHttpAsyncClient;
import org.apache.http.impl.nio.client.HttpAsyncClients;
import org.apache.http.message.BasicHeader;
import org.apache.http.util.EntityUtils;
import roster.client.Nodes;
import roster.sentinel.RuleKind;

/**
 * Calls the HTTP API that the Sentinel library opens in each instance. Sentinel calls this API the command port, and
 * calls an instance a machine.
 */
class MachineClient {
    private static final int TIMEOUT_MS = 3_000;
    private static final int CONNECTIONS_MAX = 200;
    private static final String FORM = "application/x-www-form-urlencoded";

    private final CloseableHttpAsyncClient http = HttpAsyncClients.custom()
        .setMaxConnTotal(CONNECTIONS_MAX)
        .setMaxConnPerRoute(2)
        .setDefaultHeaders(Collections.singleton(new BasicHeader(HttpHeaders.CONNECTION, "close")))
        .setDefaultRequestConfig(RequestConfig.custom()
            .setConnectTimeout(TIMEOUT_MS)
            .setSocketTimeout(TIMEOUT_MS)
            .setRedirectsEnabled(false)
            .build())
        .build();

    MachineClient() {
        http.start();
    }

    /**
     * Returns a machine's metrics for a time range. Both bounds are inclusive and in ms. The result has one line per
     * resource per second.
     */
    CompletableFuture<String> metrics(String address, long from, long to) {
        String query = "?startTime=" + from + "&endTime=" + to + "&refetch=false";
        return send(new HttpGet("http://" + address + "/metric" + query));
    }

    /** Returns the rules that a machine applies, as a JSON array. */
    CompletableFuture<String> rules(String address, RuleKind kind) {
        return send(new HttpGet("http://" + address + "/" + kind.getCommand + "?type=" + kind.document));
    }

    /** Like {@link #rules}, but returns an empty array if the machine has no Sentinel module for this kind of rule. */
    CompletableFuture<String> rulesOrNone(String address, RuleKind kind) {
        return rules(address, kind).exceptionally(failure -> {
            if (isUnknownCommand(failure)) {
                return "[]";
            }
            throw new CompletionException(failure);
        });
    }

    /** Returns whether a request failed because the machine has no Sentinel module for it. */
    static boolean isUnknownCommand(Throwable failure) {
        return String.valueOf(failure.getMessage()).contains(CommandConstants.MSG_UNKNOWN_COMMAND_PREFIX);
    }

    /** Replaces the rules that a machine applies. */
    CompletableFuture<Void> setRules(String address, RuleKind kind, String rules) {
        HttpPost request = new HttpPost("http://" + address + "/" + kind.setCommand);
        // Sentinel's transports before 1.7.1 do not accept a charset in the content type. All versions URL-decode the
        // rules twice, so encode them twice.
        String form = "type=" + kind.document + "&data=" + Nodes.encode(Nodes.encode(rules));
        StringEntity body = new StringEntity(form, StandardCharsets.US_ASCII);
        body.setContentType(FORM);
        request.setEntity(body);
        return send(request).thenAccept(reply -> {
            if (!reply.startsWith("success")) {
                throw new IllegalStateException(address + " rejected " + kind.document + " rules: " + reply);
            }
        });
    }

    /**
     * Sends a request, and fails on any status other than 200. Such a status must not count as a sign of life, because
     * it may come from a gateway in front of a machine that is gone.
     */
    private CompletableFuture<String> send(HttpRequestBase request) {
        CompletableFuture<String> result = new CompletableFuture<>();
        http.execute(request, new FutureCallback<HttpResponse>() {
            @Override
            public void completed(HttpResponse response) {
                try {
                    String body = EntityUtils.toString(response.getEntity(), StandardCharsets.UTF_8);
                    int status = response.getStatusLine().getStatusCode();
                    if (status == 200) {
                        result.complete(body);
                    } else {
                        failed(new IOException(request.getURI() + ": HTTP " + status + " " + body));
                    }
                } catch (IOException | RuntimeException e) {
                    failed(e);
                }
            }

            @Override
            public void failed(Exception e) {
                result.completeExceptionally(e);
            }

            @Override
            public void cancelled() {
                result.cancel(false);
            }
        });
        return result;
    }
}
