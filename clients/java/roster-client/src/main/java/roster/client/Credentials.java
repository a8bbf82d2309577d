package roster.client;

import java.io.IOException;
import java.io.InputStream;
import java.net.HttpURLConnection;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.Paths;
import java.security.GeneralSecurityException;
import java.security.KeyStore;
import java.security.cert.Certificate;
import java.security.cert.CertificateFactory;
import java.util.Objects;
import java.util.logging.Filter;
import java.util.logging.Logger;
import java.util.regex.Pattern;
import javax.net.ssl.HttpsURLConnection;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLSocketFactory;
import javax.net.ssl.TrustManagerFactory;

/**
 * The client's token, and the CAs that the client trusts. Both are loaded from files on the first request. If loading
 * fails, the next request tries again.
 */
final class Credentials {
    /**
     * The JDK logger that records each HTTP request at log level FINE. This reference keeps the logger from being
     * garbage collected, which would discard its filter.
     */
    private static final Logger JDK_LOG = Logger.getLogger("sun.net.www.protocol.http.HttpURLConnection");
    private static final Pattern SECRET = Pattern.compile("(Bearer |/v1/sessions/\\d+\\.)[^\\s/}]+");

    static {
        Filter earlier = JDK_LOG.getFilter();
        JDK_LOG.setFilter(record -> {
            record.setMessage(SECRET.matcher(String.valueOf(record.getMessage())).replaceAll("$1***"));
            return earlier == null || earlier.isLoggable(record);
        });
    }

    private final Path tokenFile;
    private final Path caFile;
    private volatile String token;
    private volatile SSLSocketFactory sockets;

    /**
     * @param tokenFile file with a token, {@code rst_…}; null for none
     * @param caFile    PEM file with the trusted CAs; null for those of the JVM
     */
    Credentials(String tokenFile, String caFile) {
        this.tokenFile = path(tokenFile);
        this.caFile = path(caFile);
    }

    private static Path path(String file) {
        return file == null || file.trim().isEmpty() ? null : Paths.get(file.trim());
    }

    /** Returns whether there is neither a token nor a CA file. */
    boolean isEmpty() {
        return tokenFile == null && caFile == null;
    }

    /** Returns the token, or null if none is configured. */
    String token() throws IOException {
        if (token == null && tokenFile != null) {
            token = readToken();
        }
        return token;
    }

    /**
     * Rereads the token file after a node rejected a token. Returns whether the token now differs from the rejected one.
     */
    boolean readAgain(String rejected) {
        if (tokenFile != null) {
            try {
                token = readToken();
            } catch (IOException e) {
                // The file may be in the middle of being replaced, so keep the previous token.
            }
        }
        return !Objects.equals(token, rejected);
    }

    private String readToken() throws IOException {
        if (tokenFile.toString().startsWith("rst_") && !Files.exists(tokenFile)) {
            throw new IOException("roster.token-file looks like a token, not a path; write the token to a file and "
                + "set roster.token-file to its path");
        }
        String content;
        try {
            content = new String(Files.readAllBytes(tokenFile), StandardCharsets.UTF_8).trim();
        } catch (IOException e) {
            throw new IOException("cannot read roster.token-file: " + e, e);
        }
        // Keep the file's content out of the error message, because it may be a secret.
        if (!content.matches("[!-~]+")) {
            throw new IOException("roster.token-file " + tokenFile
                    + " does not contain a token; expected a single word that begins with rst_");
        }
        return content;
    }

    /** Makes a connection trust the CAs in {@code roster.ca-file}, if that is set. */
    void secure(HttpURLConnection connection) throws IOException {
        if (caFile == null) {
            return;
        }
        if (!(connection instanceof HttpsURLConnection)) {
            throw new IOException("roster.ca-file is set, so the address must begin with https://");
        }
        if (sockets == null) {
            sockets = readCas();
        }
        ((HttpsURLConnection) connection).setSSLSocketFactory(sockets);
    }

    /** Rereads the CA file after a failed TLS handshake, because the cluster's CA may have changed. */
    void readCasAgain() {
        if (caFile != null) {
            try {
                sockets = readCas();
            } catch (IOException e) {
                // The file may be in the middle of being replaced, so keep the previous CAs.
            }
        }
    }

    private SSLSocketFactory readCas() throws IOException {
        try (InputStream pem = Files.newInputStream(caFile)) {
            KeyStore trusted = KeyStore.getInstance(KeyStore.getDefaultType());
            trusted.load(null, null);
            for (Certificate ca : CertificateFactory.getInstance("X.509").generateCertificates(pem)) {
                trusted.setCertificateEntry(String.valueOf(trusted.size()), ca);
            }
            if (trusted.size() == 0) {
                throw new IOException("it has no certificate in PEM format");
            }
            TrustManagerFactory managers = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
            managers.init(trusted);
            SSLContext context = SSLContext.getInstance("TLS");
            context.init(null, managers.getTrustManagers(), null);
            return context.getSocketFactory();
        } catch (IOException | GeneralSecurityException e) {
            throw new IOException("cannot use roster.ca-file " + caFile + ": " + e, e);
        }
    }
}
