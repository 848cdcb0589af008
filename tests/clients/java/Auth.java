import java.io.FileInputStream;
import java.io.IOException;
import java.util.HashMap;
import java.util.Map;
import java.util.Properties;

/** Client security settings, from the files that tests/security/auth.sh writes. */
final class Auth {
  /** Returns a client config that includes client.properties if SECURITY is set. */
  static Map<String, Object> config(String bootstrap, String... overrides) throws IOException {
    Map<String, Object> config = new HashMap<>(Map.of("bootstrap.servers", bootstrap));
    String files = System.getenv("TLS_FILES");
    if (files != null) {
      var properties = new Properties();
      try (var file = new FileInputStream(files + "/client.properties")) {
        properties.load(file);
      }
      properties.forEach((name, value) -> config.put((String) name, value));
    }
    for (int i = 0; i < overrides.length; i += 2) {
      config.put(overrides[i], overrides[i + 1]);
    }
    return config;
  }
}
