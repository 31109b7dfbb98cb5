import static java.nio.charset.StandardCharsets.UTF_8;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.lease.LeaseKeepAliveResponse;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.options.WatchOption;
import io.grpc.stub.StreamObserver;
import java.util.Scanner;

/** A program that uses jetcd. See program.py for its arguments, input and output. */
class Main {
    public static void main(String[] arguments) throws Exception {
        Client client = Client.builder()
            .endpoints(arguments[0].split(","))
            .user(bytes(arguments[1]))
            .password(bytes(arguments[2]))
            .build();
        long revision = client.getKVClient().get(bytes("app/watched")).get().getHeader().getRevision();
        System.out.println("ready");
        for (Scanner input = new Scanner(System.in); input.hasNextLine();) {
            switch (input.nextLine()) {
                case "watch" -> watch(client, revision + 1);
                case "lease" -> holdLease(client);
            }
        }
        System.exit(0);
    }

    static void watch(Client client, long revision) {
        client.getWatchClient().watch(
            bytes("app/watched"),
            WatchOption.builder().withRevision(revision).build(),
            response -> response.getEvents().forEach(
                event -> System.out.println("event " + event.getKeyValue().getValue())),
            System.err::println,
            () -> System.out.println("ended"));
    }

    static void holdLease(Client client) throws Exception {
        long lease = client.getLeaseClient().grant(30).get().getID();
        PutOption withLease = PutOption.builder().withLeaseId(lease).build();
        client.getKVClient().put(bytes("app/leased"), bytes(""), withLease).get();
        client.getLeaseClient().keepAlive(lease, new StreamObserver<>() {
            public void onNext(LeaseKeepAliveResponse response) {
                System.out.println("renewed");
            }

            // jetcd reports every failure of its stream here, and then opens a new one.
            public void onError(Throwable error) {
                System.err.println(error);
            }

            public void onCompleted() {
                System.out.println("ended");
            }
        });
    }

    static ByteSequence bytes(String text) {
        return ByteSequence.from(text, UTF_8);
    }
}
