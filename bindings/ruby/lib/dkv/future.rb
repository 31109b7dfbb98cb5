# frozen_string_literal: true

require_relative "errors"
require_relative "latch"

module Dkv
  # The eventual result of an asynchronous call.
  class Future
    def initialize(&convert)
      @convert = convert
      @settled = Latch.new
    end

    # Stores the response. Called once, by the engine.
    # @api private
    def settle(response)
      @response = response
      @settled.open
    end

    def settled? = @settled.open?

    # Waits for the call to complete.
    # @param timeout [Numeric, nil] seconds; nil waits until the call's deadline
    # @return [Boolean] whether the call has completed
    def wait(timeout = nil) = @settled.wait(timeout)

    # Waits for the call to complete.
    # @return [Error, nil] the error that {#value} would raise
    def error
      wait
      @response.failure && Error.of(@response.failure)
    end

    # Waits for the call to complete. May be called repeatedly.
    # @return [Object] the call's result
    # @raise [Rejected, Uncertain] if the call failed
    def value
      error&.then { |it| raise it }

      @convert ? @convert.call(@response) : @response.result
    end
  end
end
