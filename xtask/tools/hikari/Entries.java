import com.sun.net.httpserver.HttpServer;
import com.zaxxer.hikari.HikariConfig;
import com.zaxxer.hikari.HikariDataSource;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.sql.SQLException;
import javax.sql.DataSource;

/** Opens a pool with HikariCP's defaults before it listens, and so exits without its database. */
public class Entries {
    public static void main(String[] arguments) throws IOException {
        var config = new HikariConfig();
        config.setJdbcUrl(arguments[0]);
        var pool = new HikariDataSource(config);

        var server = HttpServer.create(new InetSocketAddress(8000), 0);
        server.createContext("/", exchange -> {
            var body = (count(pool) + " entries").getBytes();
            exchange.sendResponseHeaders(200, body.length);
            exchange.getResponseBody().write(body);
            exchange.close();
        });
        server.start();
    }

    private static int count(DataSource pool) throws IOException {
        try (var connection = pool.getConnection();
                var rows = connection.createStatement().executeQuery("select count(*) from entries")) {
            rows.next();
            return rows.getInt(1);
        } catch (SQLException error) {
            throw new IOException(error);
        }
    }
}
