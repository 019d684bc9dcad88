import cirrus.v1.CallRequest;
import cirrus.v1.ProceduresGrpc;
import cirrus.v1.RequestId;
import cirrus.v1.UploadLibraryRequest;
import com.google.gson.Gson;
import com.google.gson.reflect.TypeToken;
import com.google.protobuf.ByteString;
import io.grpc.ManagedChannel;
import io.grpc.ManagedChannelBuilder;
import io.grpc.NameResolverRegistry;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.TimeUnit;

/**
 * Uploads a library, and counts with its procedure. Each call counts exactly once, even if nodes fail.
 *
 * <p>Usage, in the repository's root: Count HOST:PORT,... KEY CALLS
 */
public final class Count {
  public static void main(String[] args) throws IOException {
    if (args.length != 3) {
      System.err.println("usage: Count HOST:PORT,... KEY CALLS");
      System.exit(1);
    }
    ManagedChannel channel = connect(args[0]);
    try {
      count(channel, args[1], Integer.parseInt(args[2]));
    } finally {
      channel.shutdownNow();
    }
  }

  private static void count(ManagedChannel channel, String key, int calls) throws IOException {
    // The service config sets the deadlines.
    var procedures = ProceduresGrpc.newBlockingStub(channel);
    var ids = new RequestIds();

    procedures.uploadLibrary(
        UploadLibraryRequest.newBuilder()
            .setName("counters")
            .setSource(ByteString.copyFrom(Files.readAllBytes(Path.of("docs/examples/counters.lua"))))
            .setRequestId(ids.next())
            .build());

    for (int call = 0; call < calls; call++) {
      // A retry sends the same message, and so the same request id.
      var request =
          CallRequest.newBuilder()
              .setProcedure("counters.incr")
              .setKey(ByteString.copyFromUtf8(key))
              .setRequestId(ids.next())
              .build();
      System.out.println(procedures.call(request).getResult().toStringUtf8());
    }
  }

  /** Returns a channel that retries writes, so each of them must have a request id. */
  private static ManagedChannel connect(String endpoints) throws IOException {
    String json = Files.readString(Path.of("proto/service-config-with-request-ids.json"));
    Map<String, ?> config = new Gson().fromJson(json, new TypeToken<Map<String, ?>>() {}.getType());

    // If one DNS name has all addresses, use the target "dns:///NAME:PORT" instead of this resolver.
    NameResolverRegistry.getDefaultRegistry().register(new AddressList());
    return ManagedChannelBuilder.forTarget("cirrus:///" + endpoints)
        .defaultServiceConfig(config)
        .enableRetry()
        // Only pings reveal a node that hangs, since its connection stays open.
        .keepAliveTime(10, TimeUnit.SECONDS)
        .keepAliveTimeout(2, TimeUnit.SECONDS)
        .usePlaintext()
        .build();
  }

  /** Numbers writes that are sent one after the other. Each thread needs its own. */
  private static final class RequestIds {
    private final ByteString clientId = ByteString.copyFromUtf8(UUID.randomUUID().toString());
    private long sequence = 0;

    RequestId next() {
      sequence++;
      return RequestId.newBuilder()
          .setClientId(clientId)
          .setSequence(sequence)
          .setAcknowledgedBelow(sequence)
          .setSentAtMs(System.currentTimeMillis())
          .build();
    }
  }
}
