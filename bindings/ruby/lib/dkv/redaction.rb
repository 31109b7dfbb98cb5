# frozen_string_literal: true

module Dkv
  # Keeps a secret out of error messages when it was given in place of a path or an address.
  module Redaction
    BYTES_MAX = 255
    BASE64_RUN = %r{[A-Za-z0-9+/]{40,}}

    # The text, or a placeholder if it resembles a key file, an encoded key or user:password@host.
    def self.redact(text)
      bytes = text.to_s.b
      suspect = bytes.size > BYTES_MAX || bytes.match?(/-----|:.*@/m) ||
                bytes.scan(BASE64_RUN).any?(/[A-Z]/)
      suspect ? "<redacted>" : text.to_s
    end
  end
end
