# frozen_string_literal: true

module Dkv
  # Thread#raise, Thread#kill and Timeout can end a caller's code at any line. This module keeps
  # them out of the few steps that must not be left half done. Ruby does not defer Ctrl-C:
  # one that falls into such a step can leave a lease to expire after its TTL.
  module Interrupts
    DEFERRED = { Object => :never }.freeze
    ALLOWED = { Object => :immediate }.freeze

    # Runs the block to its end; an interrupt comes afterwards. The block must not wait for a node.
    def self.deferred(&block) = Thread.handle_interrupt(DEFERRED, &block)

    # Starts a thread that the end of the program can kill. A plain one would inherit `deferred`.
    # Returns nil once the program is ending: Ruby starts no more threads then.
    def self.thread(name, &block)
      return unless Thread.main.alive?

      Thread.new { Thread.handle_interrupt(ALLOWED, &block) }.tap { |it| it.name = name }
    end
  end
  private_constant :Interrupts
end
