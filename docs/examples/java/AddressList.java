import io.grpc.EquivalentAddressGroup;
import io.grpc.NameResolver;
import io.grpc.NameResolverProvider;
import java.net.InetSocketAddress;
import java.net.URI;
import java.util.ArrayList;

/** Resolves targets of the form "cirrus:///HOST:PORT,HOST:PORT". gRPC for Java has no resolver for such a list. */
final class AddressList extends NameResolverProvider {
  @Override
  public NameResolver newNameResolver(URI target, NameResolver.Args args) {
    if (!getDefaultScheme().equals(target.getScheme())) {
      return null;
    }

    var nodes = new ArrayList<EquivalentAddressGroup>();
    for (String endpoint : target.getPath().substring(1).split(",")) {
      URI node = URI.create("//" + endpoint);
      nodes.add(new EquivalentAddressGroup(new InetSocketAddress(node.getHost(), node.getPort())));
    }

    return new NameResolver() {
      @Override
      public void start(Listener2 listener) {
        listener.onResult(ResolutionResult.newBuilder().setAddresses(nodes).build());
      }

      @Override
      public String getServiceAuthority() {
        return "localhost"; // Every node's certificate has this name.
      }

      @Override
      public void shutdown() {}
    };
  }

  @Override
  public String getDefaultScheme() {
    return "cirrus";
  }

  @Override
  protected boolean isAvailable() {
    return true;
  }

  @Override
  protected int priority() {
    return 0; // DNS stays the default for targets without a scheme.
  }
}
