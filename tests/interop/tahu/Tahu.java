// Encodes and decodes Sparkplug B with Eclipse Tahu, for tests/interop/test_tahu.py.
// It prints one line for each payload that it encodes, then one for each metric of the payloads on its command line.
import java.math.BigInteger;
import java.util.Date;
import java.util.HexFormat;
import java.util.List;
import org.eclipse.tahu.message.*;
import org.eclipse.tahu.message.model.*;
import org.eclipse.tahu.util.*;

public class Tahu {
    static final Date TIME = new Date(1700000000000L);
    static final Object[][] VALUES = {
        {"Int8", (byte) -128}, {"Int16", (short) -12}, {"Int32", Integer.MIN_VALUE}, {"Int64", -5000000000L},
        {"UInt8", (short) 255}, {"UInt16", 65535}, {"UInt32", 4294967295L},
        {"UInt64", new BigInteger("18446744073709551615")}, {"Float", 21.3f}, {"Double", -0.1}, {"Boolean", true},
        {"String", "K\u00f6ln"}, {"DateTime", TIME}, {"Text", "text"}, {"UUID", "a-b"}, {"Bytes", new byte[] {0, -1}},
        {"Int8Array", new Byte[] {-23, 123}}, {"Int16Array", new Short[] {-30000, 30000}},
        {"Int32Array", new Integer[] {-1, 315338746}}, {"Int64Array", new Long[] {-4270929666821191986L}},
        {"UInt8Array", new Short[] {23, 250}}, {"UInt16Array", new Integer[] {30, 52360}},
        {"UInt32Array", new Long[] {52L, 3293969225L}},
        {"UInt64Array", new BigInteger[] {new BigInteger("16444743074749521625")}},
        {"FloatArray", new Float[] {1.23f, 89.341f}}, {"DoubleArray", new Double[] {12.354213}},
        {"BooleanArray", new Boolean[] {false, false, true, true, false, true, false, false, true, true}},
        {"StringArray", new String[] {"ABC", "", "hello"}}, {"DateTimeArray", new Date[] {TIME}},
    };

    static SparkplugBPayload payload(boolean isBirth) throws Exception {
        var payload = new SparkplugBPayload.SparkplugBPayloadBuilder(isBirth ? 0L : 1L).setTimestamp(TIME);
        long alias = 0;
        for (Object[] row : VALUES) {
            payload.addMetric(metric(isBirth, (String) row[0], alias++, (String) row[0], row[1]).createMetric());
        }
        var text = DataSetDataType.String;
        var number = DataSetDataType.Int16;
        var table = new DataSet.DataSetBuilder(2).addColumnNames(List.of("part", "offset"))
            .addTypes(List.of(text, number))
            .addRow(new Row(List.of(new Value<>(text, "a"), new Value<>(number, (short) -3)))).createDataSet();
        payload.addMetric(metric(isBirth, "DataSet", alias++, "DataSet", table).createMetric());
        var motor = new Template.TemplateBuilder().templateRef("Motor").definition(false)
            .addMetric(new Metric.MetricBuilder("rpm", MetricDataType.Int16, (short) -900).createMetric());
        payload.addMetric(metric(isBirth, "motor", alias++, "Template", motor.createTemplate()).createMetric());
        payload.addMetric(metric(isBirth, "null", alias++, "Int32", null).createMetric());
        var old = metric(isBirth, "old", alias++, "Int8", (byte) -1).isHistorical(true).timestamp(new Date(5));
        if (isBirth) {
            old.properties(new PropertySet.PropertySetBuilder()
                .addProperty("engUnit", new PropertyValue<>(PropertyDataType.String, "bar"))
                .addProperty("engLow", new PropertyValue<>(PropertyDataType.Int16, (short) -40)).createPropertySet());
        }
        return payload.addMetric(old.createMetric()).createPayload();
    }

    static Metric.MetricBuilder metric(boolean isBirth, String name, long alias, String type, Object value)
        throws Exception {
        var datatype = (MetricDataType) MetricDataType.class.getField(type).get(null);
        return isBirth ? new Metric.MetricBuilder(name, datatype, value).alias(alias)
                       : new Metric.MetricBuilder(alias, datatype, value);
    }

    static void print(String name, SparkplugBPayload payload, boolean stripsDatatypes) throws Exception {
        byte[] bytes = new SparkplugBPayloadEncoder().getBytes(payload, stripsDatatypes);
        System.out.println("payload " + name + " " + HexFormat.of().formatHex(bytes));
    }

    public static void main(String[] arguments) throws Exception {
        print("birth", payload(true), false);
        print("data", payload(false), true);
        for (var algorithm : CompressionAlgorithm.values()) {
            print(algorithm.name(), PayloadUtil.compress(payload(false), algorithm, true), false);
        }
        for (String hex : arguments) {
            var payload = new SparkplugBPayloadDecoder().buildFromByteArray(HexFormat.of().parseHex(hex), null);
            for (Metric one : payload.getMetrics()) {
                System.out.println("metric " + one.getName() + " " + one.getDataType() + " " + one.getValue());
            }
        }
    }
}
