package shim;

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.lang.reflect.Method;
import java.util.List;
import org.apache.kafka.common.utils.internals.Exit;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.TestTemplate;
import org.junit.platform.commons.support.AnnotationSupport;
import org.junit.platform.commons.support.HierarchyTraversalMode;
import org.junit.platform.commons.support.ReflectionSupport;
import org.junit.platform.engine.discovery.DiscoverySelectors;
import org.junit.platform.launcher.core.LauncherDiscoveryRequestBuilder;
import org.junit.platform.launcher.core.LauncherFactory;
import org.junit.platform.launcher.listeners.SummaryGeneratingListener;
import org.junit.platform.launcher.listeners.TestExecutionSummary;

/**
 * Runs the tests named on stdin, as CLASS#METHOD or CLASS. Prints "ok CLASS#METHOD" for a method
 * that passes with all its parameters. Failures and the tests' own output go to stderr.
 */
public final class RunTests {
  public static void main(String[] arguments) throws Exception {
    PrintStream results = System.out;
    System.setOut(System.err);
    for (String line : new BufferedReader(new InputStreamReader(System.in)).lines().toList()) {
      String[] name = line.split("#");
      Class<?> testClass = Class.forName(name[0]);
      for (Method method : testMethods(testClass)) {
        if (name.length > 1 && !name[1].equals(method.getName())) continue;
        String test = name[0] + "#" + method.getName();
        if (passes(test, testClass, method)) results.println("ok " + test);
      }
    }
    Broker.destroy();
    Runtime.getRuntime().halt(0); // Failed tests leave threads behind.
  }

  private static List<Method> testMethods(Class<?> testClass) {
    return ReflectionSupport.findMethods(
        testClass,
        method -> AnnotationSupport.isAnnotated(method, Test.class) || AnnotationSupport.isAnnotated(method, TestTemplate.class),
        HierarchyTraversalMode.TOP_DOWN);
  }

  private static boolean passes(String test, Class<?> testClass, Method method) {
    var request =
        LauncherDiscoveryRequestBuilder.request()
            .selectors(DiscoverySelectors.selectMethod(testClass, method))
            .configurationParameter("junit.jupiter.extensions.autodetection.enabled", "true") // For @ClusterTest.
            .configurationParameter("junit.jupiter.execution.timeout.default", "120s")
            .build();
    // Some tools exit on an error, which must fail only their test.
    Exit.setExitProcedure((code, message) -> {
      throw new AssertionError("exit code " + code);
    });
    var listener = new SummaryGeneratingListener();
    LauncherFactory.create().execute(request, listener);
    TestExecutionSummary summary = listener.getSummary();
    boolean passed = summary.getTestsSucceededCount() > 0 && summary.getTotalFailureCount() == 0;
    long seconds = (summary.getTimeFinished() - summary.getTimeStarted()) / 1000;
    StringBuilder report = new StringBuilder((passed ? "PASSED " : "FAILED ") + test + " in " + seconds + " s\n");
    summary.getFailures().forEach(failure -> report.append(describe(failure.getException())));
    System.err.print(report); // In one piece, because several JVMs share the log.
    return passed;
  }

  /** Returns the failure with its causes, and those stack frames that are in tests. */
  private static String describe(Throwable failure) {
    StringBuilder text = new StringBuilder("  " + failure + "\n");
    for (StackTraceElement frame : failure.getStackTrace()) {
      if (String.valueOf(frame.getFileName()).contains("Test.")) text.append("    at " + frame + "\n");
    }
    return failure.getCause() == null ? text.toString() : text + describe(failure.getCause());
  }
}
