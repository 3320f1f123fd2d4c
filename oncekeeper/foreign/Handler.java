// What a Java class implements to run tasks of Oncekeeper: docs/guides/other-languages.md has an example.

package oncekeeper;

/** Runs tasks. Each worker process makes one object of the class, by its constructor without parameters. */
public interface Handler {
    /**
     * A task.
     *
     * @param id the same in every attempt
     * @param handler such as "letters.send"
     * @param arguments a JSON object
     * @param fence grows with each attempt
     * @param attempt 1 at first
     * @param ttrMs how long this attempt may run; 0: for ever
     */
    record Task(String id, String handler, String arguments, long fence, int attempt, long ttrMs) {}

    /** Throw it if the task had no effect, and another try would not help: it becomes a dead letter. */
    class Refused extends Exception {
        public Refused(String reason) {
            super(reason);
        }
    }

    /** Throw it if the task may have taken effect. */
    class InDoubt extends Exception {
        public InDoubt(String reason) {
            super(reason);
        }
    }

    /**
     * Runs a task, and returns its result as JSON, or null. Several threads may call it at the same time.
     *
     * <p>Any exception except InDoubt says that the task had no effect. When the time limit is over, the thread is
     * interrupted.
     */
    String handle(Task task) throws Exception;

    /** Workers call this one, because plain values are quicker to hand over than an object. */
    default String handle(String id, String handler, String arguments, long fence, int attempt, long ttrMs)
            throws Exception {
        return handle(new Task(id, handler, arguments, fence, attempt, ttrMs));
    }

    /** Returns whether a task in doubt took effect. null: that is not known now. False: it no longer can, either. */
    default Boolean check(Task task) throws Exception {
        return null;
    }
}
