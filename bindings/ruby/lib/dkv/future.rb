# frozen_string_literal: true

require_relative "errors"
require_relative "latch"

module Dkv
  # What a call that was started will come to.
  class Future
    def initialize(&convert)
      @convert = convert
      @settled = Latch.new
    end

    # From the engine's thread, once.
    def settle(answer)
      @answer = answer
      @settled.open
    end

    def settled? = @settled.open?

    # Waits at most `timeout` seconds (nil: until the call's deadline), and returns #settled?.
    def wait(timeout = nil) = @settled.wait(timeout)

    # Waits for the outcome, and returns the error that #value would raise, or nil.
    def error
      wait
      @answer.failure && Error.of(@answer.failure)
    end

    # Waits for the outcome: the value, or raises Rejected or Uncertain. May be asked again.
    def value
      error&.then { |it| raise it }

      @convert ? @convert.call(@answer) : @answer.result
    end
  end
end
