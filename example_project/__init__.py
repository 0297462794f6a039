"""An example in which billing issues invoices and a ledger books them. Start with README.md."""
