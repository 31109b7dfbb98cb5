# frozen_string_literal: true

module Dkv
  # Protects critical sections from Thread#raise, Thread#kill and Timeout, which can interrupt any
  # line. Ruby cannot defer Ctrl-C, so in the worst case a lease is left to expire after its TTL.
  module Interrupts
    DEFERRED = { Object => :never }.freeze
    ALLOWED = { Object => :immediate }.freeze

    # Defers interrupts until the block returns. The block must not wait for the network.
    def self.deferred(&block) = Thread.handle_interrupt(DEFERRED, &block)

    # Starts a thread that can be killed at exit; a plain Thread would inherit the interrupt mask.
    # Returns nil during interpreter shutdown, when Ruby cannot start threads.
    def self.thread(name, &block)
      return unless Thread.main.alive?

      Thread.new { Thread.handle_interrupt(ALLOWED, &block) }.tap { |it| it.name = name }
    end
  end
  private_constant :Interrupts
end
