# frozen_string_literal: true

module Dkv
  VERSION = "1.2.2"
end
