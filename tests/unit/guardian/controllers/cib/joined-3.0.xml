<xpath-query>
  <nvpair id="cluster-stonith-enabled" name="stonith-enabled" value="true"/>
  <node_state id="2" uname="n2" in_ccm="1797501163" crmd="1797501163" crm-debug-origin="do_state_transition" join="member" expected="member">
    <transient_attributes id="2">
      <instance_attributes id="status-2">
        <nvpair id="status-2-.feature-set" name="#feature-set" value="3.20.0"/>
      </instance_attributes>
    </transient_attributes>
    <lrm id="2">
      <lrm_resources/>
    </lrm>
  </node_state>
</xpath-query>
