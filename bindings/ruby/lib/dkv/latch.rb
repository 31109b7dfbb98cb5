# frozen_string_literal: true

module Dkv
  # A one-shot event that any number of threads can wait for.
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

    # Waits at most `timeout` seconds (nil for no limit). Returns whether the latch is open.
    def wait(timeout = nil)
      deadline = Deadline.new(timeout)
      @mutex.synchronize { @opened.wait(@mutex, deadline.left) until @open || deadline.passed? }
      @open
    end
  end

  # A deadline on the monotonic clock.
  class Deadline
    NEVER = 1e9 # Longer timeouts (31 years) count as infinite, because Ruby rejects huge waits.

    # `timeout` is in seconds from now, or nil for no deadline.
    def initialize(timeout)
      @at = Deadline.now + timeout unless timeout.nil? || timeout >= NEVER
    end

    def self.now = Process.clock_gettime(Process::CLOCK_MONOTONIC)

    # Returns the remaining seconds, or nil if there is no deadline.
    def left = @at && [@at - Deadline.now, 0].max
    def passed? = left&.zero? || false
  end
  private_constant :Latch, :Deadline
end
