# frozen_string_literal: true

module Dkv
  # Something that happens once, and that any number of threads can wait for.
  class Latch
    def initialize
      @mutex = Mutex.new
      @opened = ConditionVariable.new
      @open = false
    end

    def open? = @open

    def open
      @mutex.synchronize do
        @open = true
        @opened.broadcast
      end
    end

    # Waits at most `timeout` seconds (nil: for ever). Returns whether the latch is open.
    def wait(timeout = nil)
      deadline = Deadline.new(timeout)
      @mutex.synchronize { @opened.wait(@mutex, deadline.left) until @open || deadline.passed? }
      @open
    end
  end

  # The end of a wait, on the monotonic clock.
  class Deadline
    NEVER = 1e9 # seconds: 31 years. Ruby refuses to wait for much longer

    # `timeout`: seconds from now; nil: never.
    def initialize(timeout)
      @at = Deadline.now + timeout unless timeout.nil? || timeout >= NEVER
    end

    def self.now = Process.clock_gettime(Process::CLOCK_MONOTONIC)

    # Seconds, 0 or more; nil if there is no end.
    def left = @at && [@at - Deadline.now, 0].max
    def passed? = left&.zero? || false
  end
  private_constant :Latch, :Deadline
end
