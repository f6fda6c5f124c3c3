import java.util.Map;
import org.apache.kafka.common.errors.PolicyViolationException;
import org.apache.kafka.server.policy.CreateTopicPolicy;

/** Imitates a hosted cluster that has a minimum segment size, and does not let users tune compaction. */
public class HostedPolicy implements CreateTopicPolicy {
    private static final long SEGMENT_BYTES_MIN = 50L * 1024 * 1024;

    @Override
    public void validate(RequestMetadata request) {
        String size = request.configs().get("segment.bytes");
        if (size != null && Long.parseLong(size) < SEGMENT_BYTES_MIN) {
            throw new PolicyViolationException("segment.bytes must be at least " + SEGMENT_BYTES_MIN);
        }
        if (request.configs().containsKey("min.cleanable.dirty.ratio")) {
            throw new PolicyViolationException("min.cleanable.dirty.ratio can't be set");
        }
    }

    @Override
    public void configure(Map<String, ?> settings) {}

    @Override
    public void close() {}
}
